//! Children whose relation is not the only foreign key to the parent's primary key.

use outbox_runtime::{aggregate::SaveError, prelude::*};
use outbox_test_support::{Kind, TestDb, assert_error};
use sea_orm::EntityTrait as _;

use super::{
    fixtures::{entity::entity, guarded::Touched},
    in_tx,
};

entity!(wallet, (table_name = "wallets"), {
    #[sea_orm(primary_key)]
    pub id: i32,
    #[sea_orm(unique)]
    pub code: Option<String>,
    pub region: i32,
    pub preferred_id: Option<i32>,
    #[sea_orm(belongs_to, from = "preferred_id", to = "id")]
    pub preferred: BelongsTo<Option<super::payee::Entity>>,
});

entity!(transfer, (table_name = "transfers"), {
    #[sea_orm(primary_key)]
    pub id: i32,
    pub sender_id: i32,
    pub receiver_id: i32,
    pub cents: i64,
    #[sea_orm(belongs_to, relation_enum = "Sender", from = "sender_id", to = "id")]
    pub sender: BelongsTo<super::wallet::Entity>,
    #[sea_orm(belongs_to, relation_enum = "Receiver", from = "receiver_id", to = "id")]
    pub receiver: BelongsTo<super::wallet::Entity>,
});

entity!(alias, (table_name = "aliases"), {
    #[sea_orm(primary_key)]
    pub id: i32,
    pub code: String,
    #[sea_orm(belongs_to, from = "code", to = "code")]
    pub wallet: BelongsTo<super::wallet::Entity>,
});

// The foreign key has more columns than the wallet's key, and a wider integer.
entity!(payee, (table_name = "payees"), {
    #[sea_orm(primary_key)]
    pub id: i32,
    pub region: i32,
    pub wallet_id: i64,
    #[sea_orm(belongs_to, from = "(region, wallet_id)", to = "(region, id)")]
    pub wallet: BelongsTo<super::wallet::Entity>,
});

#[aggregate(name = "purse", events(Touched))]
#[derive(Clone, Debug)]
pub struct Wallet {
    row: wallet::Model,
    #[children(relation = Sender)]
    sent: Vec<transfer::Model>,
    #[children(relation = transfer::Relation::Receiver)]
    received: Vec<transfer::Model>,
    #[children]
    aliases: Vec<alias::Model>,
    #[children]
    payees: Vec<payee::Model>,
}

fn new_wallet(code: Option<&str>) -> Wallet {
    Wallet::new(wallet::Model { id: i32::generated(), code: code.map(str::to_owned), region: 7, preferred_id: None })
}

fn new_alias() -> alias::Model {
    alias::Model { id: i32::generated(), ..Default::default() }
}

/// Stores two wallets. The second has an alias, a payee and a transfer to the first.
async fn prepare(db: &TestDb) -> Wallet {
    let key = db.by_kind("integer PRIMARY KEY AUTOINCREMENT", "serial PRIMARY KEY", "int AUTO_INCREMENT PRIMARY KEY");
    let preferred = "FOREIGN KEY (preferred_id) REFERENCES payees (id)";
    // Only SQLite accepts a reference to a missing table, and MySQL refuses one between different widths.
    let (early, wide) = (
        if db.kind == Kind::Sqlite { format!(", {preferred}") } else { String::new() },
        db.by_kind("bigint", "bigint", "int"),
    );
    let script = format!(
        "CREATE TABLE wallets (
           id {key}, code varchar(40) UNIQUE, region int NOT NULL, preferred_id int, UNIQUE (region, id){early});
         CREATE TABLE transfers (id {key}, sender_id int NOT NULL, receiver_id int NOT NULL, cents bigint NOT NULL);
         CREATE TABLE aliases (
           id {key}, code varchar(40) NOT NULL, FOREIGN KEY (code) REFERENCES wallets (code));
         CREATE TABLE payees (
           id {key}, region int NOT NULL, wallet_id {wide} NOT NULL,
           FOREIGN KEY (region, wallet_id) REFERENCES wallets (region, id) ON DELETE CASCADE)"
    );
    for statement in script.split(';') {
        db.run(statement).await;
    }
    if db.kind != Kind::Sqlite {
        db.run(&format!("ALTER TABLE wallets ADD {preferred}")).await;
    }
    new_wallet(None).save(&db.conn).await.unwrap();
    let mut wallet = new_wallet(Some("ada"));
    wallet.sent.push(transfer::Model { id: i32::generated(), sender_id: 0, receiver_id: 1, cents: 100 });
    wallet.aliases.push(new_alias());
    wallet.payees.push(payee::Model { id: i32::generated(), region: 0, wallet_id: wallet.id.into() });
    wallet.save(&db.conn).await.unwrap();
    wallet
}

#[databases(sqlite, postgres, mariadb)]
async fn each_kind_of_foreign_key_stores_and_loads_its_child(db: TestDb) {
    drop(prepare(&db).await);
    let [first, second] = &Wallet::read_all(&db.conn, wallet::Entity::find()).await.unwrap()[..] else { panic!() };
    assert_eq!(second.sent, [transfer::Model { id: 1, sender_id: 2, receiver_id: 1, cents: 100 }]);
    assert_eq!(first.received, second.sent);
    assert_eq!(second.aliases, [alias::Model { id: 1, code: "ada".into() }]);
    assert_eq!(second.payees, [payee::Model { id: 1, region: 7, wallet_id: 2 }]);
    assert!(first.sent.is_empty() && second.received.is_empty() && first.aliases.is_empty() && first.payees.is_empty());
}

#[databases(sqlite)]
async fn changes_that_would_detach_or_reinsert_a_child_are_refused(db: TestDb) {
    let mut renamed = prepare(&db).await;
    let mut reversed = renamed.clone();
    renamed.code = Some("eve".into());
    assert_error!(renamed.save(&db.conn).await, Err(SaveError::Invalid), "`aliases`", "was changed");

    reversed.received.push(reversed.sent.remove(0));
    assert_error!(reversed.save(&db.conn).await, Err(SaveError::Refused), "reparenting a row of `transfers`");

    let mut nameless = Wallet::read(&db.conn, 1).await.unwrap();
    nameless.aliases.push(new_alias());
    assert_error!(nameless.save(&db.conn).await, Err(SaveError::Invalid), "`aliases`", "is null");
    nameless.code = Some("bob".into());
    nameless.save(&db.conn).await.unwrap();
    assert_eq!(db.texts("SELECT code FROM aliases ORDER BY id").await, ["ada", "bob"]);

    db.run("UPDATE transfers SET sender_id = 1").await;
    let mut own = Wallet::read(&db.conn, 1).await.unwrap();
    assert_error!(own.delete(&db.conn).await, Err(SaveError::Invalid), "`transfers`", "in two fields");
}

#[databases(postgres, mariadb)]
async fn two_roots_that_share_a_child_lose_no_update(db: TestDb) {
    drop(prepare(&db).await);
    let add_cents = async |id: i32| {
        for _ in 0..20 {
            let add =
                |wallet: &mut Wallet| wallet.sent.iter_mut().chain(&mut wallet.received).for_each(|row| row.cents += 1);
            Wallet::modify(&db.conn, id, add).await.unwrap();
        }
    };
    tokio::join!(add_cents(1), add_cents(2));
    assert_eq!(db.count("SELECT cents FROM transfers").await, 140);
}

#[databases(sqlite, postgres, mariadb)]
async fn root_that_refers_to_its_child_can_be_deleted(db: TestDb) {
    let mut wallet = prepare(&db).await;
    wallet.preferred_id = Some(wallet.payees[0].id);
    wallet.save(&db.conn).await.unwrap();

    wallet.payees.clear();
    let error = wallet.save(&db.conn).await.unwrap_err();
    assert!(error.to_string().contains("clear that reference and save first"), "{error}");

    in_tx(&db, async |tx: &Tx| Ok(Wallet::load(tx, 2).await?.delete(tx).await?)).await.unwrap();
    assert_eq!((db.rows("wallets").await, db.rows("payees").await), (1, 0));
}

macro_rules! address {
    ($module:ident, $schema:tt) => {
        entity!($module, (schema_name = $schema, table_name = "addresses"), {
            #[sea_orm(primary_key, auto_increment = false)]
            pub id: i32,
            pub wallet_id: i32,
            #[sea_orm(belongs_to, from = "wallet_id", to = "id")]
            pub wallet: BelongsTo<super::wallet::Entity>,
        });
    };
}

address!(billing, "billing");
address!(shipping, "shipping");

#[aggregate(name = "addressed_purse", events(Touched))]
pub struct Addressed {
    row: wallet::Model,
    #[children]
    billing: Vec<billing::Model>,
    #[children]
    shipping: Vec<shipping::Model>,
}

#[databases(postgres)]
async fn tables_of_one_name_in_two_schemas_are_different(db: TestDb) {
    drop(prepare(&db).await);
    for schema in ["billing", "shipping"] {
        db.run(&format!("CREATE SCHEMA {schema} CREATE TABLE addresses (id int PRIMARY KEY, wallet_id int)")).await;
    }
    db.run("INSERT INTO billing.addresses VALUES (1, 1)").await;
    let work = in_tx(&db, async |tx: &Tx| {
        Addressed::modify(tx, 1, |root| root.billing.clear()).await?;
        Addressed::modify(tx, 2, |root| root.shipping.push(shipping::Model { id: 1, wallet_id: 0 })).await?;
        Ok(())
    });
    work.await.unwrap();
    assert_eq!(db.rows("billing.addresses").await, 0);
    assert_eq!(db.count("SELECT count(*) FROM shipping.addresses WHERE wallet_id = 2").await, 1);
}
