//! An aggregate with ordered children and personal data.
#![allow(unreachable_pub, reason = "SeaORM's derives require a public model")]

use outbox_runtime::prelude::*;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Schema};

/// The personal data in each event.
pub(crate) const EDITOR: &str = "ada@example.com";

pub(crate) mod list {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "bench_playlists")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub name: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

pub(crate) mod track {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "bench_tracks")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub playlist_id: i64,
        pub place: i32,
        pub title: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {
        #[sea_orm(belongs_to = "super::list::Entity", from = "Column::PlaylistId", to = "super::list::Column::Id")]
        Playlist,
    }

    impl Related<super::list::Entity> for Entity {
        fn to() -> RelationDef {
            Relation::Playlist.def()
        }
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bench.edited", version = 1, redact(editor))]
pub(crate) struct Edited {
    editor: String,
}

fn edited() -> Edited {
    Edited { editor: EDITOR.to_owned() }
}

#[aggregate(name = "bench_playlist", events(Edited))]
pub struct Playlist {
    row: list::Model,
    #[children(order_column = place)]
    tracks: Vec<track::Model>,
}

impl Playlist {
    /// The key of the playlist in a benchmark that has only one.
    pub(crate) const ID: i64 = 1;

    /// Returns a new playlist whose tracks have the titles 0, 1, 2 and so on.
    pub(crate) fn with_tracks(count: u32) -> Self {
        let mut playlist = Self::new(list::Model { id: Self::ID, name: "favourites".to_owned() });
        let track =
            |n: u32| track::Model { id: i64::generated(), playlist_id: Self::ID, place: 0, title: n.to_string() };
        playlist.tracks.extend((0..count).map(track));
        playlist.emit(edited());
        playlist
    }

    pub(crate) fn titles(&self) -> impl Iterator<Item = &str> {
        self.tracks.iter().map(|track| track.title.as_str())
    }

    pub(crate) fn move_last_to_front(&mut self) {
        if let Some(last) = self.tracks.pop() {
            self.tracks.insert(0, last);
            self.emit(edited());
        }
    }

    pub(crate) fn remove_tracks(&mut self) {
        self.tracks.clear();
        self.emit(edited());
    }

    /// Cancels the timers that are named 1 to `count`.
    pub(crate) fn cancel_numbered_timers(&mut self, count: u32) {
        for name in 1..=count {
            self.cancel_timer(&name.to_string());
        }
    }
}

pub(crate) async fn create_tables(db: &DatabaseConnection) -> Result<(), DbErr> {
    let schema = Schema::new(db.get_database_backend());
    db.execute(&schema.create_table_from_entity(list::Entity)).await?;
    db.execute(&schema.create_table_from_entity(track::Entity)).await?;
    db.execute_unprepared("CREATE UNIQUE INDEX bench_tracks_place ON bench_tracks (playlist_id, place)").await?;
    Ok(())
}

/// Appends `count` events to the playlist [`Playlist::ID`], in one call.
pub(crate) async fn append_edits(db: &DatabaseConnection, count: u32) -> anyhow::Result<()> {
    let append = async move |tx: &Tx| {
        Playlist::append_all(tx, (0..count).map(|_| (Playlist::ID, edited()))).await?;
        anyhow::Ok(())
    };
    transact(db, append).await
}

/// Erases the playlist [`Playlist::ID`].
pub(crate) async fn erase(db: &DatabaseConnection) -> anyhow::Result<()> {
    let erase = async |tx: &Tx| {
        Playlist::erase(tx, Playlist::ID).await?;
        anyhow::Ok(())
    };
    transact(db, erase).await
}
