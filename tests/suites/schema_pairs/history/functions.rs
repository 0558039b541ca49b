//! Declared changes before and after handwritten conversions.

use super::*;

fn to_cents(whole: u16) -> u32 {
    u32::from(whole) * 100
}

/// Moves the key `id` to `number`, and drops `coupon`.
fn move_id(mut old: Value, _: &EventContext) -> Result<Value, BoxError> {
    let fields = old.as_object_mut().ok_or("not an object")?;
    let id = fields.remove("id").ok_or("no ID")?;
    fields.insert("number".into(), id);
    fields.remove("coupon");
    Ok(old)
}

history! {
    added_value_is_not_converted_again,
    v1 = 1 {} event { line: OldLine }
    v2 = 2 { struct Money { minor: u16 } struct Line { qty: u8, price: Money } }
    #[changed(in = 2, added(line.price = Money { minor: 5 }))]
    event { line: Line }
    v3 = 3 { struct Money { minor: u32 } struct Line { qty: u8, price: Money } }
    #[changed(in = 2, added(line.price = Money { minor: 500 }))]
    #[changed(in = 3, retyped(line.price.minor: u16, with = to_cents))]
    event { line: Line }
    => reads {
        1: { "line": { "qty": 2 } } => { "line": { "qty": 2, "price": { "minor": 500 } } },
        2: { "line": { "qty": 2, "price": { "minor": 7 } } } => { "line": { "qty": 2, "price": { "minor": 700 } } },
    }
}

history! {
    earlier_function_returns_current_nested_type,
    v1 = 1 {} event { line: u8 }
    v2 = 2 { fn to_line(qty: u8) -> OldLine { OldLine { qty } } }
    #[changed(in = 2, retyped(line: u8, with = to_line))]
    event { line: OldLine }
    v3 = 3 { fn to_line(quantity: u8) -> NewLine { NewLine { quantity } } }
    #[changed(in = 2, retyped(line: u8, with = to_line))]
    #[changed(in = 3, renamed(line.qty => quantity))]
    event { line: NewLine }
    => reads {
        1: { "line": 2 } => { "line": { "quantity": 2 } },
        2: { "line": { "qty": 2 } } => { "line": { "quantity": 2 } },
    }
}

history! {
    nested_change_runs_before_function_of_same_step,
    v1 = 1 {} event { line: OldLine }
    v2 = 2 {
        fn count(old: EventV1, _: &EventContext) -> Result<EventV2, BoxError> {
            Ok(EventV2 { total: old.line.quantity, line: old.line })
        }
    }
    #[changed(in = 2, added(total), renamed(line.qty => quantity), with = count)]
    event { line: NewLine, total: u8 }
    => reads { 1: { "line": { "qty": 2 } } => { "line": { "quantity": 2 }, "total": 2 } }
}

history! {
    absent_option_is_converted,
    v1 = 1 { struct Line { qty: Option<u8> } } event { lines: Vec<Line> }
    v2 = 2 { fn or_one(qty: Option<u8>) -> u8 { qty.unwrap_or(1) } }
    #[changed(in = 2, retyped(lines.qty: Option<u8>, with = or_one))]
    event { lines: Vec<OldLine> }
    => reads {
        1: { "lines": [{}, { "qty": null }, { "qty": 2 }] } => { "lines": [{ "qty": 1 }, { "qty": 1 }, { "qty": 2 }] },
    }
}

history! {
    top_level_changes_before_json,
    v1 = 1 {}
    #[serde(rename_all = "camelCase")]
    event { order_id: u8, gift_note: String, paid: bool, net_total: u16 }
    v2 = 2 {}
    #[serde(rename_all = "camelCase")]
    #[changed(
        in = 2, added(tax_rate = 19), renamed(order_id => id), removed(gift_note: String),
        retyped(paid: bool), retyped(net_total: u16, with = to_cents)
    )]
    event { id: u8, tax_rate: u8, paid: u8, net_total: u32 }
    v3 = 3 {}
    #[serde(rename_all = "camelCase")]
    #[changed(
        in = 2, added(tax_rate = 19), renamed(order_id => id), removed(gift_note: String),
        retyped(paid: bool), retyped(net_total: u16, with = to_cents)
    )]
    #[changed(in = 3, json = move_id)]
    event { number: u8, tax_rate: u8, paid: u8, net_total: u32 }
    => reads {
        1: { "orderId": 7, "giftNote": "x", "paid": true, "netTotal": 2 }
            => { "number": 7, "taxRate": 19, "paid": 1, "netTotal": 200 },
    }
}

history! {
    nested_change_before_json,
    v1 = 1 {} event { id: u8, line: OldLine }
    v2 = 2 {} #[changed(in = 2, renamed(line.qty => quantity))] event { id: u8, line: NewLine }
    v3 = 3 {}
    #[changed(in = 2, renamed(line.qty => quantity))]
    #[changed(in = 3, json = move_id)]
    event { number: u8, line: NewLine }
    => reads { 1: { "id": 7, "line": { "qty": 2 } } => { "number": 7, "line": { "quantity": 2 } } }
}

history! {
    nested_change_after_json,
    v1 = 1 {} event { id: u8, coupon: String, line: OldLine }
    v2 = 2 {} #[changed(in = 2, json = move_id, removed(coupon))] event { number: u8, line: OldLine }
    v3 = 3 {}
    #[changed(in = 2, json = move_id, removed(coupon))]
    #[changed(in = 3, renamed(line.qty => quantity))]
    event { number: u8, line: NewLine }
    => reads { 1: { "id": 7, "coupon": "x", "line": { "qty": 2 } } => { "number": 7, "line": { "quantity": 2 } } }
}

history! {
    copy_before_json_gets_nested_changes_of_its_source,
    v1 = 1 { struct Address { zip: Option<u8> } } event { id: u8, home: Address }
    v2 = 2 { #[derive(Clone)] struct Address { code: Option<u8> } }
    #[changed(in = 2, added(billing = old.home), renamed(home.zip => code))]
    event { id: u8, home: Address, billing: Address }
    v3 = 3 { #[derive(Clone)] struct Address { area: Option<u8> } }
    #[changed(in = 2, added(billing = old.home), renamed(home.zip => code))]
    #[changed(in = 3, renamed(home.code => area, billing.code => area))]
    event { id: u8, home: Address, billing: Address }
    v4 = 4 { struct Address { area: Option<u8> } }
    #[changed(in = 2, added(billing = old.home), renamed(home.zip => code))]
    #[changed(in = 3, renamed(home.code => area, billing.code => area))]
    #[changed(in = 4, json = move_id)]
    event { number: u8, home: Address, billing: Address }
    => reads {
        1: { "id": 7, "home": { "zip": 2 } } => { "number": 7, "home": { "area": 2 }, "billing": { "area": 2 } },
    }
}

history! {
    json_value_has_the_layout_of_its_own_version,
    v1 = 1 {} event { id: u8 }
    v2 = 2 {} #[changed(in = 2, added(line = OldLine { qty: 2 }))] event { id: u8, line: OldLine }
    v4 = 4 {}
    #[changed(in = 2, added(line = json!({ "qty": 2 })))]
    #[changed(in = 3, json = move_id)]
    #[changed(in = 4, renamed(line.qty => quantity))]
    event { number: u8, line: NewLine }
    => reads { 1: { "id": 7 } => { "number": 7, "line": { "quantity": 2 } } }
}

#[test]
fn json_step_asks_once_for_a_review_of_earlier_steps() {
    let directory = tempfile::tempdir().unwrap();
    let lock = SchemaLock::new(directory.path()).add_missing(true);
    let (last, earlier) = nested_change_before_json::RELEASES.split_last().unwrap();
    lock_each(earlier, &lock);
    let mut notes = last.check(&lock).unwrap();
    notes.retain(|note| note.starts_with("review"));
    assert!(matches!(&notes[..], [note] if note.starts_with("review the new `v3` values of version 1")), "{notes:?}");
    assert!(last.check(&lock).unwrap().is_empty());
}
