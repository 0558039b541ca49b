//! Decimal values that the database would round.

use outbox_runtime::{aggregate::SaveError, prelude::*};
use outbox_test_support::{TestDb, assert_error, fixtures::payload::Empty};
use sea_orm::prelude::Decimal;

use self::levy::Levy;
use crate::aggregate::fixtures::board;

mod levy {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use super::{Empty, share};

    #[aggregate(name = "levy", events(Empty))]
    #[derive(Clone, Debug)]
    pub struct Levy {
        row: Model,
        #[children]
        pub shares: Vec<share::Model>,
    }

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "levies")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        #[sea_orm(column_type = "Decimal(Some((10, 2)))")]
        pub total: f64,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

mod share {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "levy_shares")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        pub levy_id: i32,
        #[sea_orm(column_type = "Decimal(Some((10, 2)))")]
        pub amount: f64,
        #[sea_orm(belongs_to, from = "levy_id", to = "id")]
        pub levy: BelongsTo<super::levy::Entity>,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[databases(sqlite)]
async fn value_that_the_database_would_round_is_refused(db: TestDb) {
    db.create_table(levy::Entity).await;
    db.create_table(share::Entity).await;
    let mut levy = Levy::new(levy::Model { id: 1, total: 0.0 });
    levy.shares.push(share::Model { id: 1, levy_id: 1, amount: 0.0 });
    // The first round inserts the rows, and the second updates them.
    for stored in 0..2 {
        levy.emit(Empty {});
        (levy.total, levy.shares[0].amount) = (10.005, 10.005);
        let result = levy.save(&db.conn).await;
        assert_error!(result, Err(SaveError::Invalid), "decimal places", "`total`", "than 2 decimal");
        levy.total = 10.01;
        let result = levy.save(&db.conn).await;
        assert_error!(result, Err(SaveError::Invalid), "decimal places", "`amount`");
        assert_eq!(db.log().await.len(), stored);
        levy.shares[0].amount = 10.01;
        levy.save(&db.conn).await.unwrap();
    }
}

/// An entity that declares no scale.
pub mod cost {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use super::{Empty, board};

    #[aggregate(root = Cost, name = "board_cost", events(Empty))]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "costs")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        pub board_id: i64,
        pub amount: Decimal,
    }

    board::child_of!(board, BoardId);

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "board_budget", events(Empty), generated(created_at))]
pub struct Budget {
    row: board::Model,
    #[children]
    costs: Vec<cost::Model>,
}

#[databases(postgres, mariadb)]
async fn value_that_the_database_has_rounded_is_refused(db: TestDb) {
    board::create_tables(&db).await;
    db.run("CREATE TABLE costs (id integer PRIMARY KEY, board_id bigint, amount decimal(10, 2))").await;
    let row = |id| cost::Model { id, board_id: 0, amount: Decimal::ONE };
    let mut root = cost::Cost::new(row(9));
    let mut budget = Budget::new(board::new_row());
    budget.costs.extend([1, 2, 3].map(row));
    // The first round inserts the rows, and the second updates them.
    for stored in [0, 2] {
        root.emit(Empty {});
        budget.emit(Empty {});
        for amount in [Decimal::new(10_005, 3), Decimal::new(-10_004, 3), Decimal::new(1, 3)] {
            root.amount = amount;
            budget.costs[2].amount = amount;
            for error in [root.save(&db.conn).await.unwrap_err(), budget.save(&db.conn).await.unwrap_err()] {
                assert_error!(error, SaveError::Invalid, "decimal places", "`amount`");
            }
        }
        assert_eq!((db.rows("outbox_events").await, db.rows("costs").await), (stored, 2 * stored));
        // Trailing zeros are not lost digits.
        root.amount = Decimal::new(10_010 + 10 * stored, 3);
        budget.costs[2].amount = root.amount;
        root.save(&db.conn).await.unwrap();
        budget.save(&db.conn).await.unwrap();
    }
}

#[databases(sqlite)]
async fn value_that_the_database_keeps_is_accepted(db: TestDb) {
    db.run("CREATE TABLE costs (id integer PRIMARY KEY, board_id bigint, amount real)").await;
    let row = cost::Model { id: 1, board_id: 0, amount: Decimal::new(10_005, 3) };
    assert_eq!(cost::Cost::new(row.clone()).save(&db.conn).await.unwrap().model, row);
}
