//! Changes to the names and fields of variants, in each of serde's enum representations.

use super::*;

/// Declares a history for each representation. A doc comment on a variant changes the layout of the enum's schema.
macro_rules! representations {
    ($name:ident, $($doc:tt)*) => {
        mod $name {
            use super::*;

            history! {
                unit,
                v1 = 1 { enum Status { $($doc)* Open, Done } } event { status: Status }
                v2 = 2 { enum Status { $($doc)* Active, Done } }
                #[changed(in = 2, renamed(status::Open => Active))]
                event { status: Status }
                => reads {
                    1: { "status": "Open" } => { "status": "Active" },
                    1: { "status": "Done" } => { "status": "Done" },
                }
            }

            history! {
                external,
                v1 = 1 { enum Pay { $($doc)* Card { id: u8 }, Bank { id: u8 }, Free } } event { pay: Pay }
                v2 = 2 { enum Pay { $($doc)* Credit { id: u8, fee: u8 }, Bank { id: u8 }, Free } }
                #[changed(in = 2, renamed(pay::Card => Credit), added(pay.Credit.fee = 3))]
                event { pay: Pay }
                => reads {
                    1: { "pay": { "Card": { "id": 1 } } } => { "pay": { "Credit": { "id": 1, "fee": 3 } } },
                    1: { "pay": { "Bank": { "id": 1 } } } => { "pay": { "Bank": { "id": 1 } } },
                    1: { "pay": "Free" } => { "pay": "Free" },
                }
            }

            history! {
                internal,
                v1 = 1 { #[serde(tag = "type")] enum Pay { $($doc)* Card { id: u8 }, Bank { fee: u8 } } }
                event { pay: Pay }
                v2 = 2 { #[serde(tag = "type")] enum Pay { $($doc)* Credit { id: u8, fee: u8 }, Bank { fee: u8 } } }
                #[changed(in = 2, renamed(pay.type::Card => Credit), added(pay[type = Credit].fee = 3))]
                event { pay: Pay }
                => reads {
                    1: { "pay": { "type": "Card", "id": 1 } } => { "pay": { "type": "Credit", "id": 1, "fee": 3 } },
                    1: { "pay": { "type": "Bank", "fee": 1 } } => { "pay": { "type": "Bank", "fee": 1 } },
                }
            }

            history! {
                adjacent,
                v1 = 1 { #[serde(tag = "t", content = "c")] enum Pay { $($doc)* Card { id: u8 }, Bank { fee: u8 } } }
                event { pay: Pay }
                v2 = 2 {
                    #[serde(tag = "t", content = "c")]
                    enum Pay { $($doc)* Credit { id: u8, fee: u8 }, Bank { fee: u8 } }
                }
                #[changed(in = 2, renamed(pay.t::Card => Credit), added(pay[t = Credit].c.fee = 3))]
                event { pay: Pay }
                => reads {
                    1: { "pay": { "t": "Card", "c": { "id": 1 } } }
                        => { "pay": { "t": "Credit", "c": { "id": 1, "fee": 3 } } },
                    1: { "pay": { "t": "Bank", "c": { "fee": 1 } } } => { "pay": { "t": "Bank", "c": { "fee": 1 } } },
                }
            }
        }
    };
}

representations! { undocumented, }
representations! { documented, #[doc = "The usual case."] }

history! {
    variant_added_then_another_renamed,
    v1 = 1 { enum Status { Open, Done } struct Line { status: Status } } event { status: Status, line: Line }
    v2 = 2 { enum Status { Open, Done, Lost } struct Line { status: Status } }
    #[changed(in = 2, retyped(status: Status), retyped(line.status: Status))]
    event { status: Status, line: Line }
    v3 = 3 { enum Status { Active, Done, Lost } struct Line { status: Status } }
    #[changed(in = 2, retyped(status: Status), retyped(line.status: Status))]
    #[changed(in = 3, renamed(status::Open => Active, line.status::Open => Active))]
    event { status: Status, line: Line }
    => reads {
        1: { "status": "Open", "line": { "status": "Open" } } => { "status": "Active", "line": { "status": "Active" } },
        2: { "status": "Lost", "line": { "status": "Open" } } => { "status": "Lost", "line": { "status": "Active" } },
    }
}

history! {
    name_reused_after_rename,
    v1 = 1 { enum Status { Open, Done } } event { status: Status }
    v2 = 2 { enum Status { Active, Done } }
    #[changed(in = 2, renamed(status::Open => Active))]
    event { status: Status }
    v3 = 3 { enum Status { Active, Done, Open } }
    #[changed(in = 2, renamed(status::Open => Active))]
    #[changed(in = 3, retyped(status: Status))]
    event { status: Status }
    => reads {
        1: { "status": "Open" } => { "status": "Active" },
        3: { "status": "Open" } => { "status": "Open" },
    }
}

history! {
    variants_in_collections,
    v1 = 1 { enum Status { Open, Done } } event { list: Vec<Option<Status>>, map: BTreeMap<String, Status> }
    v2 = 2 { enum Status { Active, Done } }
    #[changed(in = 2, renamed(list::Open => Active, map.*::Open => Active))]
    event { list: Vec<Option<Status>>, map: BTreeMap<String, Status> }
    => reads {
        1: { "list": ["Open", null, "Done"], "map": { "Open": "Open" } }
            => { "list": ["Active", null, "Done"], "map": { "Open": "Active" } },
    }
}

history! {
    merged_into_existing_and_new_variants,
    v1 = 1 { enum Status { Open, Held, Done } } event { status: Option<Status> }
    v2 = 2 { enum Status { Open, Done } }
    #[changed(in = 2, renamed(status::Held => Open))]
    event { status: Option<Status> }
    v3 = 3 { enum Status { #[doc = "Any state."] Known, Lost } }
    #[changed(in = 2, renamed(status::Held => Open))]
    #[changed(in = 3, renamed(status::Open => Known, status::Done => Known))]
    event { status: Option<Status> }
    => reads { 1: { "status": "Held" } => { "status": "Known" }, 2: { "status": "Done" } => { "status": "Known" } }
}

history! {
    variants_with_data_merged,
    v1 = 1 { #[serde(tag = "type")] enum Pay { Card { id: u8 }, Debit { id: u8 } } enum Ship { Van(u8), Car(u8) } }
    event { pay: Pay, ship: Ship }
    v2 = 2 { #[serde(tag = "type")] enum Pay { Card { id: u8 } } enum Ship { Car(u8) } }
    #[changed(in = 2, renamed(pay.type::Debit => Card, ship::Van => Car))]
    event { pay: Pay, ship: Ship }
    => reads {
        1: { "pay": { "type": "Debit", "id": 1 }, "ship": { "Van": 2 } }
            => { "pay": { "type": "Card", "id": 1 }, "ship": { "Car": 2 } }
    }
}
