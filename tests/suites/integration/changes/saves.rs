//! The change events of a root's own methods.

use outbox_runtime::{
    aggregate::{ChangeKind, ColumnChange, ColumnError, SaveError},
    prelude::*,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    TestDb,
    test_service::{assert_problem, service},
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};
use serde_json::json;

use super::fixture::{
    Page, Promoted, Tag, changes, create_tables, entity, last, named, new_page, page, tag, trail, updated,
};

fn new_tag(name: &str) -> Tag {
    let (name, colour) = (name.to_owned(), "red".to_owned());
    Tag::new(tag::Model { id: i64::generated(), name, colour, api_key: Some("key-1".into()), password_hash: None })
}

#[databases(sqlite, postgres, mariadb)]
async fn save_modify_and_delete_store_the_listed_values(db: TestDb) {
    create_tables(&db).await;
    let mut root = new_tag("todo");
    let id = root.save(&db.conn).await.unwrap().id;
    let modified = Tag::modify(&db.conn, id, |tag| {
        tag.name = "urgent".into();
        tag.api_key = Some("key-2".into());
        tag.password_hash = Some("hash-1".into());
        tag.emit(Promoted {});
    });
    let modified = modified.await.unwrap();
    let sequences: Vec<_> = modified.events.iter().map(|event| event.aggregate_sequence).collect();
    assert_eq!(sequences, [2, 3]);
    modified.into_inner().delete(&db.conn).await.unwrap();

    let log = db.log().await;
    let types: Vec<_> = log.iter().map(|event| event.event_type.as_str()).collect();
    assert_eq!(types, [Changed::TYPE, Promoted::TYPE, Changed::TYPE, Changed::TYPE]);
    assert!(log.iter().all(|event| event.aggregate_id == id.to_string()));
    let stored = format!("{log:?}");
    assert!(!stored.contains("key-") && !stored.contains("hash"), "{stored}");
    let expected = [
        json!({"name": {"new": "todo"}, "colour": {"new": "red"}, "api_key": "masked"}),
        json!({"name": {"old": "todo", "new": "urgent"}, "api_key": "masked"}),
        json!({"name": {"old": "urgent"}, "colour": {"old": "red"}, "api_key": "masked"}),
    ];
    assert_eq!(trail(&db).await, expected);

    let events = changes(&db).await;
    let kinds: Vec<_> = events.iter().map(Changed::kind).collect();
    assert_eq!(kinds, [ChangeKind::Created, ChangeKind::Updated, ChangeKind::Deleted]);
    let get = |column| events[1].get::<String>(column).unwrap();
    assert_eq!(get(tag::Column::Name), ColumnChange::Updated { old: "todo".into(), new: "urgent".into() });
    assert_eq!(get(tag::Column::Colour), ColumnChange::Unchanged);
    assert_eq!(get(tag::Column::ApiKey), ColumnChange::Masked);
    assert_eq!(get(tag::Column::PasswordHash), ColumnChange::Unlisted);
    assert!(matches!(events[1].get::<String>(page::Column::Title), Err(ColumnError::OtherTable { .. })));
    assert!(matches!(events[1].get::<i64>(tag::Column::Name), Err(ColumnError::Type { .. })));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unlisted_equal_and_rolled_back_values_store_no_event(db: TestDb) {
    create_tables(&db).await;
    let id = new_tag("todo").save(&db.conn).await.unwrap().id;
    Tag::modify(&db.conn, id, |tag| tag.password_hash = Some("hash".into())).await.unwrap();
    // The hook restores the stored value.
    let saved = Tag::modify(&db.conn, id, |tag| tag.name = "TODO".into()).await.unwrap();
    assert_eq!(saved.events, []);
    let result = transact(&db.conn, async |tx| -> anyhow::Result<()> {
        Tag::modify(tx, id, |tag| tag.name = "urgent".into()).await?;
        anyhow::bail!("rolled back")
    });
    assert_eq!(result.await.unwrap_err().to_string(), "rolled back");
    assert_eq!(db.log().await.len(), 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn save_all_and_modify_each_store_an_event_for_each_changed_row(db: TestDb) {
    create_tables(&db).await;
    let mut pages = [new_page(3, "c"), new_page(1, "a"), new_page(2, "b")];
    pages[1].emit(Promoted {});
    let saved = save_all(&mut pages, &db.conn).await.unwrap();
    assert_eq!(saved.iter().map(|saved| saved.events.len()).collect::<Vec<_>>(), [1, 2, 1]);

    let shout = |page: &mut Page| page.title = page.title.replace('a', "A").replace('c', "C");
    assert_eq!(Page::modify_each(&db.conn, page::Entity::find(), shout).await.unwrap().accepted, 3);
    let created = |title| json!({"title": {"new": title}});
    let expected = [created("a"), updated("title", "a", "A"), created("b"), created("c"), updated("title", "c", "C")];
    assert_eq!(trail(&db).await, expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_value_is_the_stored_one_although_the_version_is_current(db: TestDb) {
    create_tables(&db).await;
    let mut page = new_page(1, "a");
    page.save(&db.conn).await.unwrap();
    db.run("UPDATE pages SET title = 'b'").await;
    page.title = "c".into();
    page.save(&db.conn).await.unwrap();
    assert_eq!(last(&db).await, updated("title", "b", "c"));

    db.run("UPDATE pages SET title = 'd'").await;
    page.delete(&db.conn).await.unwrap();
    assert_eq!(last(&db).await, json!({"title": {"old": "d"}}));

    new_page(2, "e").save(&db.conn).await.unwrap();
    let deleted = transact(&db.conn, async |tx| {
        let mut page = Page::load(tx, 2).await?;
        tx.execute_unprepared("UPDATE pages SET title = 'f'").await?;
        anyhow::Ok(page.delete(tx).await?)
    });
    deleted.await.unwrap();
    assert_eq!(last(&db).await, json!({"title": {"old": "f"}}));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn values_are_those_of_the_table_whatever_a_hook_returns(db: TestDb) {
    create_tables(&db).await;
    let id = new_tag("todo").save(&db.conn).await.unwrap().id;
    let saves = transact(&db.conn, async |tx| {
        let mut tag = Tag::load(tx, id).await?;
        tag.colour = "hidden".into();
        assert_eq!(tag.save(tx).await?.colour, "***");
        tag.colour = "painted".into();
        anyhow::Ok(tag.save(tx).await?)
    });
    saves.await.unwrap();
    assert_eq!(trail(&db).await[1..], [updated("colour", "red", "hidden"), updated("colour", "hidden", "gold")]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repeated_save_is_recognized_by_its_own_event(db: TestDb) {
    create_tables(&db).await;
    entity!(flag, "flags", { pub id: i64, pub name: String });
    #[aggregate(name = "flag", events(Promoted), changes(name))]
    #[derive(Clone)]
    struct Flag {
        row: flag::Model,
    }
    db.create_table(flag::Entity).await;
    let mut first = Flag::new(flag::Model { id: 1, name: "a".into() });
    first.emit(Promoted {});
    let mut second = first.clone();
    let stored = first.save(&db.conn).await.unwrap().events[0].event_id;
    let error = second.save(&db.conn).await.unwrap_err();
    assert!(matches!(error, SaveError::AlreadyCommitted { event_id, .. } if event_id == stored), "{error:?}");
    assert_eq!(db.log().await.len(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_cannot_write_a_tracked_root(db: TestDb) {
    create_tables(&db).await;
    let write = async |_: Promoted, _: Delivery, tx: &Tx| {
        let error = Tag::insert(tx, named("derived")).await.unwrap_err();
        assert!(matches!(error, SaveError::Refused(_)), "{error:?}");
        new_page(1, "derived").save(tx).await?;
        Ok(())
    };
    let service = service(&db).projection("pages", |projection| projection.unmanaged_tables().on(write));
    let app = TestService::new(service).await.unwrap();
    transact(&db.conn, async |tx| Tag::append(tx, 1, Promoted {}).await).await.unwrap();
    assert_problem(app.settle().await, "pages", ProblemKind::Halted, "in a projection");
    assert_eq!((db.rows("tags").await, db.rows("pages").await), (0, 0));
}

entity!(counter, "counters", { pub id: i64, pub count: i32, pub version: i32 });

#[aggregate(name = "counter", version = version, changes(count))]
struct TrackedCounter {
    row: counter::Model,
}

/// Local, like a change event.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "plain_counter.counted", version = 1, local)]
pub struct Counted {}

#[aggregate(name = "plain_counter", version = version, events(Counted))]
struct PlainCounter {
    row: counter::Model,
}

#[databases(sqlite, postgres, mariadb)]
async fn modify_sends_the_statements_of_a_handwritten_event_and_other_roots_send_no_more(db: TestDb) {
    db.create_table(counter::Entity).await;
    db.run("INSERT INTO counters VALUES (1, 0, 1)").await;
    let (pool, statements) = db.connect_recording().await;
    let sent = || statements.try_iter().map(|statement| statement.sql).collect::<Vec<_>>();
    let on_table = |sent: &[String]| {
        let own = sent.iter().filter(|sql| sql.contains("counters"));
        own.map(|sql| sql.split(' ').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let by_hand = |counter: &mut PlainCounter| {
        counter.count += 1;
        counter.emit(Counted {});
    };
    // The first call may also examine the connection.
    PlainCounter::modify(&pool, 1, by_hand).await.unwrap();
    sent();

    let mut plain = PlainCounter::modify(&pool, 1, by_hand).await.unwrap().into_inner();
    let handwritten = sent();
    // MariaDB has no `UPDATE … RETURNING`.
    let write: Vec<_> = db.by_kind("UPDATE", "UPDATE", "UPDATE SELECT").split(' ').collect();
    assert_eq!(on_table(&handwritten), [&["SELECT"], &write[..]].concat());

    plain.count += 1;
    plain.save(&pool).await.unwrap();
    let without_event = sent();
    assert_eq!(on_table(&without_event), write);
    assert!(without_event.iter().all(|sql| !sql.contains("outbox_")), "{without_event:?}");

    TrackedCounter::modify(&pool, 1, |counter| counter.count += 1).await.unwrap();
    assert_eq!(sent(), handwritten);
    assert_eq!(last(&db).await, json!({"count": {"old": 3, "new": 4}}));
    pool.close().await.unwrap();
}
