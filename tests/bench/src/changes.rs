//! Compares a `modify` that stores a change event with one that emits the same values by hand. PostgreSQL only.
#![allow(unreachable_pub, reason = "SeaORM's derives require a public model")]

use std::time::Instant;

use anyhow::Result;
use outbox_runtime::prelude::*;
use sea_orm::{ConnectionTrait as _, DbBackend, Schema};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ChangesArguments {
    /// Number of updates in each round.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", IS_SET, "20"))]
    updates: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

/// Declares a table with these text columns, a root with `changes(…)`, and a root with handwritten events.
macro_rules! table {
    ($module:ident, $table:tt, $one:tt, $all:tt, $tracked:tt, $by_hand:tt, $($column:ident)*) => {
        mod $module {
            use std::mem::replace;

            use outbox_runtime::prelude::*;
            use sea_orm::entity::prelude::*;

            #[derive(Clone, Debug, Default, PartialEq, Eq, DeriveEntityModel)]
            #[sea_orm(table_name = $table)]
            pub struct Model {
                #[sea_orm(primary_key, auto_increment = false)]
                pub id: i64,
                pub title: String,
                $(pub $column: String,)*
            }

            #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
            pub enum Relation {}

            impl ActiveModelBehavior for ActiveModel {}

            #[aggregate(name = $tracked, changes(title, $($column),*))]
            pub struct WithChanges {
                row: Model,
            }

            impl WithChanges {
                pub fn set(&mut self, text: &str, is_all: bool) {
                    text.clone_into(&mut self.title);
                    if is_all {
                        $(text.clone_into(&mut self.$column);)*
                    }
                }
            }

            #[derive(Debug, Serialize, Deserialize, JsonSchema)]
            pub struct Values {
                title: String,
                $($column: String,)*
            }

            #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
            #[event(type = $one, version = 1)]
            pub struct Retitled {
                old: String,
                new: String,
            }

            #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
            #[event(type = $all, version = 1)]
            pub struct Rewritten {
                old: Values,
                new: Values,
            }

            #[aggregate(name = $by_hand, events(Retitled, Rewritten))]
            pub struct ByHand {
                row: Model,
            }

            impl ByHand {
                pub fn set(&mut self, text: &str, is_all: bool) {
                    let title = replace(&mut self.title, text.to_owned());
                    if is_all {
                        let old = Values { title, $($column: replace(&mut self.$column, text.to_owned()),)* };
                        let new = Values { title: text.to_owned(), $($column: text.to_owned(),)* };
                        self.emit(Rewritten { old, new });
                    } else {
                        self.emit(Retitled { old: title, new: text.to_owned() });
                    }
                }
            }
        }
    };
}

table!(narrow, "bench_narrow", "narrow.retitled", "narrow.rewritten", "narrow", "narrow_by_hand", c2 c3 c4 c5);
table!(
    wide, "bench_wide", "wide.retitled", "wide.rewritten", "wide", "wide_by_hand",
    c2 c3 c4 c5 c6 c7 c8 c9 c10 c11 c12 c13 c14 c15 c16 c17 c18 c19 c20 c21 c22 c23 c24 c25 c26
    c27 c28 c29 c30 c31 c32 c33 c34 c35 c36 c37 c38 c39 c40 c41 c42 c43 c44 c45 c46 c47 c48 c49 c50
);

pub(crate) async fn run(ChangesArguments { updates, options }: &ChangesArguments) -> Result<()> {
    for (columns, changed) in [(5, 1), (5, 5), (50, 1), (50, 50)] {
        let name = format!("modify {changed} of {columns} columns");
        let mut case = Case::pair("changes", name, "updates/s", "changes", "handwritten event", Goal::AtLeast(0.9));
        case.measure(options, async |side| Box::pin(rate(side, columns == 50, changed > 1, *updates)).await).await?;
        case.print(options);
    }
    Ok(())
}

/// Updates one row on a new database, with one transaction at a time.
async fn rate(side: Side, is_wide: bool, is_all: bool, updates: u32) -> Result<f64> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let (db, schema) = (&database.conn, Schema::new(DbBackend::Postgres));
    db.execute(&schema.create_table_from_entity(narrow::Entity)).await?;
    db.execute(&schema.create_table_from_entity(wide::Entity)).await?;
    save_all(&mut [narrow::ByHand::new(narrow::Model { id: 1, ..Default::default() })], db).await?;
    Box::pin(save_all(&mut [wide::ByHand::new(wide::Model { id: 1, ..Default::default() })], db)).await?;
    let started = Instant::now();
    for update in 0..updates {
        let text = &format!("an ordinary value {update}");
        match (side, is_wide) {
            (Side::Ours, false) => drop(narrow::WithChanges::modify(db, 1, |root| root.set(text, is_all)).await?),
            (Side::Ours, true) => drop(wide::WithChanges::modify(db, 1, |root| root.set(text, is_all)).await?),
            (Side::Baseline, false) => drop(narrow::ByHand::modify(db, 1, |root| root.set(text, is_all)).await?),
            (Side::Baseline, true) => drop(wide::ByHand::modify(db, 1, |root| root.set(text, is_all)).await?),
        }
    }
    let rate = f64::from(updates) / started.elapsed().as_secs_f64();
    database.drop().await?;
    Ok(rate)
}
