//! A save fails if the event's own type could not read the payload back.

use std::collections::BTreeMap;

use outbox_runtime::{aggregate::SaveError, event::PayloadError, prelude::*};
use outbox_test_support::TestDb;
use sea_orm::entity::prelude::*;

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "till.paid", version = 1, redact(secret))]
#[allow(clippy::option_option, reason = "the type under test")]
pub struct Paid {
    cents: i64,
    #[serde(alias = "gratuity", skip_serializing_if = "Option::is_none")]
    tip: Option<i64>,
    stock: Vec<Stock>,
    secret: Vec<Stock>,
    party: Option<Party>,
    shelf: Shelf,
    receipt: Receipt,
    /// Distinguishes an absent field from `null`.
    #[serde(default, deserialize_with = "some", skip_serializing_if = "Option::is_none")]
    note: Option<Option<String>>,
    limits: Vec<Option<Option<i64>>>,
    details: Option<Json>,
    #[serde(flatten)]
    extra: BTreeMap<String, i64>,
}

fn some<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind")]
enum Stock {
    Shelved { shelves: BTreeMap<u32, u8> },
    Labeled(BTreeMap<String, String>),
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
enum Party {
    Person { name: String },
    Company { name: String, vat: String },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
struct Shelf {
    #[serde(flatten)]
    stock: Option<Stock>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
struct Receipt {
    /// Deliberately written only for readers in other languages.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    summary: Option<Party>,
}

#[aggregate(root = Till, name = "till", events(Paid))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "tills")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
}

impl ActiveModelBehavior for ActiveModel {}

#[databases(sqlite, postgres, mariadb)]
async fn payload_that_cannot_be_read_back_is_not_saved(db: TestDb) {
    db.create_table(Entity).await;
    let extra = |key: &str| Paid { cents: 4_200, extra: [(key.to_owned(), 1)].into(), ..Paid::default() };
    let shelved = || vec![Stock::Shelved { shelves: [(4_111, 1)].into() }];
    let labeled = || vec![Stock::Labeled([("kind".to_owned(), "box".to_owned())].into())];
    let company = Party::Company { name: "Acme".into(), vat: "GB1".into() };
    for (event, is_duplicate, expected) in [
        (extra("cents"), true, "cents"),
        (extra("tip"), true, "tip"),
        (extra("gratuity"), true, "gratuity"),
        (Paid { stock: labeled(), ..Paid::default() }, true, "stock[0].kind"),
        (Paid { secret: labeled(), ..Paid::default() }, true, "secret"),
        (Paid { stock: shelved(), ..Paid::default() }, false, "stock[0]"),
        (Paid { secret: shelved(), ..Paid::default() }, false, "secret"),
        (Paid { party: Some(company), ..Paid::default() }, false, "party.vat"),
        (Paid { shelf: Shelf { stock: shelved().pop() }, ..Paid::default() }, false, "shelf.kind"),
        (Paid { note: Some(None), limits: vec![None, Some(None)], ..Paid::default() }, false, "limits[1]"),
        (Paid { details: Some(Json::Null), ..Paid::default() }, false, "details"),
    ] {
        let mut till = Till::new(Model { id: 1 });
        till.emit(event);
        let Err(SaveError::Payload { source, .. }) = till.save(&db.conn).await else { panic!("saved {expected}") };
        match &source {
            PayloadError::DuplicateKey { path, .. } if is_duplicate => assert_eq!(path, expected),
            PayloadError::Unreadable { path, .. } if !is_duplicate => assert_eq!(path, expected),
            other => panic!("{expected}: {other}"),
        }
        assert!(expected != "secret" || !source.to_string().contains("4111"), "{source}");
    }
    assert_eq!(db.stored("tills").await, [0; 4]);

    let mut till = Till::new(Model { id: 1 });
    let receipt = Receipt { summary: Some(Party::Person { name: "Ada".into() }) };
    till.emit(Paid {
        tip: Some(2),
        receipt,
        note: Some(None),
        limits: vec![None, Some(Some(1))],
        details: Some(serde_json::json!([null])),
        ..extra("coins")
    });
    till.save(&db.conn).await.unwrap();
}
