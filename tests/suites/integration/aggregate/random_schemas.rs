//! Randomized test: for each combination of key, columns and relation, a save leaves the same rows as plain SeaORM.

use std::collections::HashSet;

use outbox_runtime::prelude::*;
use outbox_test_support::TestDb;
use rand::{Rng as _, rngs::StdRng};
use sea_orm::{
    ActiveModelTrait as _, ColumnTrait as _, EntityTrait as _, ExprTrait as _, FromJsonQueryResult,
    IntoActiveModel as _, QueryFilter as _, QueryOrder as _,
};
use uuid::Uuid;

use super::{
    fixtures::{entity::entity, guarded::Touched},
    in_tx,
    random_edits::plan,
};

/// Each copy that is read from the database has another order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, FromJsonQueryResult)]
pub struct Roles(HashSet<u8>);

fn text(rng: &mut StdRng) -> String {
    (0..rng.random_range(0..6)).map(|_| ['a', 'B', ' ', '\'', '/', '%', 'é', '\\'][rng.random_range(0..8)]).collect()
}

/// `$new_key` makes the key of a new root from a counter. `$from` and `$to` are the child's foreign key.
macro_rules! schema {
    ($name:ident, $aggregate:tt, $key:ty, $auto:tt, $new_key:expr, $from:tt, $to:tt, $attach:expr) => {
        #[allow(clippy::clone_on_copy, clippy::wildcard_imports, reason = "the code is the same for all types of keys")]
        mod $name {
            use super::*;

            entity!(parent, (table_name = "parents"), {
                #[sea_orm(primary_key, auto_increment = $auto)]
                pub id: $key,
                #[sea_orm(unique)]
                pub code: String,
                pub note: Option<String>,
                pub number: i64,
                pub ratio: f64,
                pub flag: bool,
                #[sea_orm(column_type = "Blob")]
                pub bytes: Vec<u8>,
                pub day: Option<Date>,
                pub roles: crate::aggregate::random_schemas::Roles,
            });

            entity!(child, (table_name = "children"), {
                #[sea_orm(primary_key, auto_increment = false)]
                pub id: i64,
                pub parent_id: Option<$key>,
                pub parent_code: Option<String>,
                pub roles: crate::aggregate::random_schemas::Roles,
                #[sea_orm(belongs_to, from = $from, to = $to)]
                pub parent: BelongsTo<Option<super::parent::Entity>>,
            });

            #[aggregate(name = $aggregate, events(Touched))]
            #[derive(Clone, Debug)]
            pub struct Root {
                row: parent::Model,
                #[children]
                children: Vec<child::Model>,
            }

            fn edit(root: &mut Root, rng: &mut StdRng) {
                let roles = |rng: &mut StdRng| Roles((0..5).map(|_| rng.random()).collect());
                for _ in 0..rng.random_range(0..6) {
                    let index = rng.random_range(0..=root.children.len());
                    match rng.random_range(0..11) {
                        0 => root.note = rng.random::<bool>().then(|| text(rng)),
                        1 => root.number = rng.random::<i16>().into(),
                        2 => root.ratio = rng.random::<f64>() - 0.5,
                        3 => root.flag = rng.random(),
                        4 => root.bytes = text(rng).into_bytes(),
                        5 => root.day = chrono::NaiveDate::from_yo_opt(2020, rng.random_range(0..367)),
                        6 => root.roles = roles(rng),
                        7 if index < root.children.len() => drop(root.children.remove(index)),
                        8 if index < root.children.len() => root.children[index].roles = roles(rng),
                        _ => root.children.push(child::Model {
                            id: rng.random_range(1..i64::MAX),
                            roles: roles(rng),
                            ..Default::default()
                        }),
                    }
                }
                if rng.random() {
                    root.emit(Touched {});
                }
            }

            /// Replaces the rows of `root` with plain SeaORM. `row` is `None` for a delete.
            async fn mirror(twin: &TestDb, id: $key, row: Option<parent::Model>, children: Vec<child::Model>) {
                let attach: fn(&mut child::Model, &parent::Model) = $attach;
                if let Some(old) = parent::Entity::find_by_id(id).one(&twin.conn).await.unwrap() {
                    let owned = child::Column::ParentId.eq(old.id.clone()).or(child::Column::ParentCode.eq(&old.code));
                    child::Entity::delete_many().filter(owned).exec(&twin.conn).await.unwrap();
                    old.into_active_model().delete(&twin.conn).await.unwrap();
                }
                let Some(row) = row else { return };
                row.clone().into_active_model().insert(&twin.conn).await.unwrap();
                for mut child in children {
                    attach(&mut child, &row);
                    child.into_active_model().insert(&twin.conn).await.unwrap();
                }
            }

            async fn rows(db: &TestDb) -> (Vec<parent::Model>, Vec<child::Model>) {
                let parents = parent::Entity::find().order_by_asc(parent::Column::Code).all(&db.conn).await.unwrap();
                (parents, child::Entity::find().order_by_asc(child::Column::Id).all(&db.conn).await.unwrap())
            }

            #[databases(sqlite, postgres, mariadb)]
            async fn saves_agree_with_sea_orm(db: TestDb) {
                let twin = TestDb::new(db.kind).await;
                for db in [&db, &twin] {
                    db.create_table(parent::Entity).await;
                    db.create_table(child::Entity).await;
                }
                let (mut rng, rounds) = plan();
                let new_key: fn(usize) -> $key = $new_key;
                let mut ids: Vec<$key> = Vec::new();
                for round in 0..rounds {
                    let index = rng.random_range(0..=ids.len());
                    let mut root = match ids.get(index) {
                        Some(id) => Root::read(&db.conn, id.clone()).await.unwrap(),
                        None => Root::new(parent::Model { id: new_key(round), code: format!("c{round}"), ..Default::default() }),
                    };
                    if index < ids.len() && rng.random_ratio(1, 8) {
                        root.delete(&db.conn).await.unwrap();
                        mirror(&twin, ids.remove(index), None, Vec::new()).await;
                    } else {
                        edit(&mut root, &mut rng);
                        let (row, children) = (root.row.clone(), root.children.clone());
                        let saved = if rng.random() {
                            root.save(&db.conn).await.unwrap()
                        } else {
                            in_tx(&db, async |tx: &Tx| Ok(root.clone().save(tx).await?)).await.unwrap()
                        };
                        root.discard();
                        let id = saved.model.id;
                        if index == ids.len() {
                            ids.push(id.clone());
                        }
                        mirror(&twin, id.clone(), Some(parent::Model { id, ..row }), children).await;
                    }
                    assert_eq!(rows(&db).await, rows(&twin).await, "round {round}");
                }
            }
        }
    };
}

schema!(counted, "random_counted", i32, true, |_| i32::generated(), "parent_id", "id", |child, parent| {
    child.parent_id = Some(parent.id);
});
schema!(
    counted_by_code,
    "random_counted_by_code",
    i64,
    true,
    |_| i64::generated(),
    "parent_code",
    "code",
    |child, parent| {
        child.parent_code = Some(parent.code.clone());
    }
);
schema!(uuid_key, "random_uuid", Uuid, false, |_| Uuid::now_v7(), "parent_id", "id", |child, parent| {
    child.parent_id = Some(parent.id);
});
schema!(text_key, "random_text", String, false, |n| format!("a/'{n}"), "parent_id", "id", |child, parent| {
    child.parent_id = Some(parent.id.clone());
});
