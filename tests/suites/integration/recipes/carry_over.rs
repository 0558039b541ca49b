//! Moving the pending rows of a handwritten queue to the outbox.

use futures_util::future::try_join_all;
// ANCHOR: imports
use outbox_runtime::prelude::*;
use sea_orm::{QueryOrder as _, QuerySelect as _, entity::prelude::*};

// ANCHOR_END: imports
use outbox_test_support::TestDb;

mod mail_queue {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "mail_queue")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub user_id: i64,
        pub subject: String,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_mailbox.mail_requested", version = 1)]
pub struct MailRequested {
    pub subject: String,
}

#[aggregate(name = "recipe_mailbox", key = i64, events(MailRequested))]
pub struct Mailbox;

// ANCHOR: carry_over
async fn carry_over(db: &DatabaseConnection) -> anyhow::Result<()> {
    while transact(db, move_page).await? > 0 {}
    Ok(())
}

async fn move_page(tx: &Tx) -> anyhow::Result<usize> {
    let oldest = mail_queue::Entity::find().order_by_asc(mail_queue::Column::Id).limit(100);
    // Without the lock, replicas that start together would each append an event for the same row.
    let rows = oldest.lock_exclusive().all(tx).await?;
    for row in &rows {
        Mailbox::append(tx, row.user_id, MailRequested { subject: row.subject.clone() }).await?;
        mail_queue::Entity::delete_by_id(row.id).exec(tx).await?;
    }
    Ok(rows.len())
}
// ANCHOR_END: carry_over

#[databases(sqlite, postgres, mariadb)]
async fn replicas_move_each_row_once_and_in_order(db: TestDb) {
    const ROWS: i64 = 120;
    db.create_table(mail_queue::Entity).await;
    let values: Vec<_> = (1..=ROWS).map(|id| format!("({id}, 7, '{id}')")).collect();
    db.run(&format!("INSERT INTO mail_queue VALUES {}", values.join(", "))).await;

    let replicas = [db.connect().await, db.connect().await];
    try_join_all(replicas.iter().map(|replica| Box::pin(carry_over(replica)))).await.unwrap();

    let moved: Vec<_> = db.log().await.iter().map(|event| (event.sequence, event.payload["subject"].clone())).collect();
    assert_eq!(moved, (1..=ROWS).map(|id| (id, id.to_string().into())).collect::<Vec<_>>());
    assert_eq!(db.rows("mail_queue").await, 0);
}
