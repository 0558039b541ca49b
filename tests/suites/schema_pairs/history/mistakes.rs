//! Nested changes that compile but must fail the lock.

use super::*;

const MISMATCH: &str = "does not match locked version";
const INVALID: &str = "invalid changelog of";
const VALUE_CHANGED: &str = " differently";
const NOT_COMPATIBLE: &str = "is declared compatible with";

side! { [] [] [] []; struct TaxedLine { qty: u8, tax: u8 } }

history! {
    misspelled_old_name,
    v1 = 1 {} event { line: OldLine }
    v2 = 2 {} #[changed(in = 2, renamed(line.qyt => quantity))] event { line: NewLine }
    => fails { MISMATCH, "qyt" }
}

history! {
    misspelled_new_name,
    v1 = 1 {} event { line: OldLine }
    v2 = 2 {} #[changed(in = 2, renamed(line.qty => quantiy))] event { line: NewLine }
    => fails { INVALID, "quantity" }
}

history! {
    misspelled_name_without_lock_file,
    v2 = 2 {} #[changed(in = 2, added(line.txa = 19))] event { line: TaxedLine }
    => fails { INVALID, "line.txa" }
}

history! {
    second_field_of_same_type_forgotten,
    v1 = 1 {} event { line: OldLine, gift: OldLine }
    v2 = 2 {} #[changed(in = 2, renamed(line.qty => quantity))] event { line: NewLine, gift: NewLine }
    => fails { MISMATCH, "gift" }
}

history! {
    rename_in_recursive_type,
    v1 = 1 { struct Part { qty: u8, children: Vec<Part> } } event { part: Part }
    v2 = 2 { struct Part { quantity: u8, children: Vec<Part> } }
    #[changed(in = 2, renamed(part.qty => quantity))]
    event { part: Part }
    => fails { MISMATCH, "children" }
}

history! {
    variant_renamed_without_its_tag,
    v1 = 1 { #[serde(tag = "type")] enum Pay { Card, Bank } } event { pay: Pay }
    v2 = 2 { #[serde(tag = "type")] enum Pay { Credit, Bank } }
    #[changed(in = 2, renamed(pay::Card => Credit))]
    event { pay: Pay }
    => fails { INVALID, "pay::Card" }
}

history! {
    field_of_variant_without_its_tag,
    v1 = 1 { #[serde(tag = "type")] enum Pay { Card { id: u8 }, Bank } } event { pay: Pay }
    v2 = 2 { #[serde(tag = "type")] enum Pay { Card { id: u8, fee: u8 }, Bank } }
    #[changed(in = 2, added(pay.fee = 3))]
    event { pay: Pay }
    => fails { INVALID, "pay.fee" }
}

history! {
    nested_default_changed_later,
    v1 = 1 {} event { line: OldLine }
    v2 = 2 {} #[changed(in = 2, added(line.tax = 19))] event { line: TaxedLine }
    edited = 2 {} #[changed(in = 2, added(line.tax = 7))] event { line: TaxedLine }
    => fails { VALUE_CHANGED, "tax: 19" }
}

history! {
    unrelated_default_changed_with_nested_change,
    v1 = 1 {} event { line: OldLine }
    v2 = 2 {} #[changed(in = 2, added(days = 30))] event { line: OldLine, days: u8 }
    v3 = 3 {}
    #[changed(in = 2, added(days = 14))]
    #[changed(in = 3, renamed(line.qty => quantity))]
    event { line: NewLine, days: u8 }
    => fails { VALUE_CHANGED, "days: 30" }
}

history! {
    compatible_field_in_strict_struct,
    v1 = 1 { #[serde(deny_unknown_fields)] struct Line { qty: u8 } } event { line: Line }
    v2 = 2 { #[serde(deny_unknown_fields)] struct Line { qty: u8, sku: Option<String> } }
    #[changed(in = 2, added(line.sku = None), compatible)]
    event { line: Line }
    => fails { NOT_COMPATIBLE, "sku" }
}

history! {
    removed_field_of_recursive_type,
    v2 = 2 { struct Tree { children: Vec<Tree> } }
    #[changed(in = 2, removed(line.tree: Tree))]
    event { line: OldLine }
    => fails { INVALID, "the old type is recursive" }
}

history! {
    merged_variant_loses_a_field,
    v1 = 1 { enum Pay { Card { id: u8 }, Debit { id: u8, fee: u8 } } } event { pay: Pay }
    v2 = 2 { enum Pay { Card { id: u8 } } } #[changed(in = 2, renamed(pay::Debit => Card))] event { pay: Pay }
    => fails { MISMATCH, "at `pay`" }
}

history! {
    compatible_variant_in_flattened_option,
    v1 = 1 { enum Wrap { Red, Blue } struct Gift { wrap: Wrap } } event { #[serde(flatten)] gift: Option<Gift> }
    v2 = 2 { enum Wrap { Red, Blue, Gold } struct Gift { wrap: Wrap } }
    #[changed(in = 2, compatible)]
    event { #[serde(flatten)] gift: Option<Gift> }
    => fails { NOT_COMPATIBLE, "Gold" }
}

history! {
    compatible_variant_in_untagged_enum,
    v1 = 1 { enum Wrap { Red, Blue } #[serde(untagged)] enum Gift { Wrapped { wrap: Wrap }, Card(u8) } }
    event { gift: Gift }
    v2 = 2 { enum Wrap { Red, Blue, Gold } #[serde(untagged)] enum Gift { Wrapped { wrap: Wrap }, Card(u8) } }
    #[changed(in = 2, compatible)]
    event { gift: Gift }
    => fails { NOT_COMPATIBLE, "at `gift`" }
}

history! {
    compatible_variant_replaces_another,
    v1 = 1 { enum Status { Open, #[serde(other)] Unknown } } event { status: Status }
    v2 = 2 { enum Status { Active, Done, #[serde(other)] Unknown } }
    #[changed(in = 2, compatible)]
    event { status: Status }
    => fails { NOT_COMPATIBLE, "at `status`" }
}

history! {
    merged_variant_still_exists,
    v1 = 1 { enum Status { Open, Held } } event { status: Status }
    v2 = 2 { enum Status { Open, Held } } #[changed(in = 2, renamed(status::Held => Open))] event { status: Status }
    => fails { MISMATCH, "at `status`" }
}

history! {
    merged_variant_is_misspelt,
    v1 = 1 { enum Status { Open, Held } } event { status: Status }
    v2 = 2 { enum Status { Open, Held } } #[changed(in = 2, renamed(status::Hled => Open))] event { status: Status }
    => fails { MISMATCH, "Hled" }
}
