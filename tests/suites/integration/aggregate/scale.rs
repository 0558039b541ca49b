//! Decimal values that the database would round.

use outbox_runtime::aggregate::SaveError;

use self::levy::Levy;
use crate::{fixtures::payload::Empty, support::TestDb};

mod levy {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use super::{Empty, share};

    #[aggregate(root = Levy, name = "levy", events(Empty), children(shares: Vec<share::Model>))]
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
        assert!(matches!(result, Err(SaveError::Scale { column: "total", scale: 2, .. })), "{result:?}");
        levy.total = 10.01;
        let result = levy.save(&db.conn).await;
        assert!(matches!(result, Err(SaveError::Scale { column: "amount", .. })), "{result:?}");
        assert_eq!(db.log().await.len(), stored);
        levy.shares[0].amount = 10.01;
        levy.save(&db.conn).await.unwrap();
    }
}
