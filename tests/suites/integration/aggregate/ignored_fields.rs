//! A save does not lose the value of a `#[sea_orm(ignore)]` field, unless `silent` lists it.

use outbox_runtime::{
    aggregate::SaveError,
    prelude::*,
    testing::{loaded, preview},
};
use outbox_test_support::{TestDb, assert_error};

use super::fixtures::{entity::entity, guarded::Touched};

entity!(member, (table_name = "members"), {
    #[sea_orm(primary_key)]
    pub id: i32,
    pub score: f64,
    #[sea_orm(ignore)]
    pub email: String,
    #[sea_orm(ignore)]
    pub cache: Vec<String>,
});

entity!(contact, (table_name = "contacts"), {
    #[sea_orm(primary_key)]
    pub id: i32,
    pub member_id: i32,
    #[sea_orm(ignore)]
    pub email: Option<String>,
    #[sea_orm(ignore)]
    pub is_selected: bool,
    #[sea_orm(belongs_to, from = "member_id", to = "id")]
    pub member: BelongsTo<super::member::Entity>,
});

#[aggregate(name = "club_member", events(Touched), silent(cache, contacts.is_selected))]
#[derive(Clone, Debug)]
pub struct Member {
    row: member::Model,
    #[children]
    contacts: Vec<contact::Model>,
}

fn new_member() -> Member {
    let mut member = Member::new(member::Model { id: i32::generated(), ..Default::default() });
    member.contacts.push(contact::Model { id: i32::generated(), ..Default::default() });
    member
}

#[databases(sqlite)]
async fn assigned_field_fails_an_insert_or_update_unless_it_is_silent(db: TestDb) {
    db.create_table(member::Entity).await;
    db.create_table(contact::Entity).await;
    let mut stored = new_member();
    stored.cache.push("computed".into());
    stored.contacts[0].is_selected = true;
    stored.save(&db.conn).await.unwrap();
    assert!(stored.cache.is_empty() && !stored.contacts[0].is_selected);

    for root in [new_member(), stored] {
        let (mut in_row, mut in_child) = (root.clone(), root);
        in_row.email = "ada@example.com".into();
        in_child.contacts[0].email = Some("ada@example.com".into());
        for (mut root, field) in [(in_row, "email"), (in_child, "contacts.email")] {
            root.emit(Touched {});
            let error = root.save(&db.conn).await.unwrap_err();
            assert_error!(error, SaveError::Invalid, &format!("`{field}` has a value"), &format!("`silent({field})`"));
            assert!(!error.to_string().contains("ada"), "{error}");
            assert_error!(preview(root), Err(SaveError::Invalid), field);
        }
    }
    assert_eq!((db.rows("members").await, db.log().await.len()), (1, 0));
}

#[test]
fn nan_neither_hides_nor_causes_the_error() {
    let mut member = loaded(new_member()).unwrap();
    member.score = f64::NAN;
    let mut member = preview(member).unwrap();
    member.email = "ada@example.com".into();
    assert_error!(preview(member), Err(SaveError::Invalid), "`email`");
}

mod hidden {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "logins")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i32,
        #[sea_orm(ignore)]
        pub email: String,
    }

    impl std::fmt::Debug for Model {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "login {}", self.id)
        }
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "club_login", events(Touched))]
pub struct Login {
    row: hidden::Model,
}

#[test]
fn field_that_debug_hides_is_found_too() {
    let login = |email: &str| preview(Login::new(hidden::Model { id: 1, email: email.into() }));
    assert_eq!(login("").unwrap().id, 1);
    assert_error!(login("ada@example.com"), Err(SaveError::Invalid), "`Debug` hides");
}
