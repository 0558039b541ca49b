//! Hides the SeaORM methods that would take a root's row without its events.

use std::{
    fmt,
    future::Ready,
    ops::{Deref, DerefMut},
};

use sea_orm::{ActiveModelTrait, DbErr, EntityTrait, UpdateResult};

/// A step in the dereference chain from a root to its active model.
///
/// SeaORM's methods take `self`, so the compiler would reject `order.insert(db)` and suggest cloning the row, which
/// drops the events. Method lookup finds the methods below first, and they report the right fix. They are not on the
/// root, so that applications can define methods with these names.
#[derive(Clone)]
pub struct RootRow<R>(R);

/// A bound that no type satisfies.
#[diagnostic::on_unimplemented(
    message = "this SeaORM method would take the aggregate root's row without its events",
    label = "call `save(db)` on the root instead",
    note = "`save` inserts or updates the row, and stores the events in the same transaction"
)]
pub trait WithoutEvents {
    /// Provides a return value for the methods that require this bound. It is never called.
    fn impossible<T>() -> T;
}

/// Like [`WithoutEvents`], for the builder methods of an `ActiveModelEx`.
#[diagnostic::on_unimplemented(
    message = "this SeaORM method would take the aggregate root's row without its events",
    label = "change the root's field instead",
    note = "write `root.name = Set(value)` or `root.lines.push(line)`, and then call `save(db)` on the root"
)]
pub trait BuilderWithoutEvents {
    /// Provides a return value for the methods that require this bound. It is never called.
    fn impossible<T>() -> T;
}

impl<R> RootRow<R> {
    /// Wraps the row of a root.
    pub fn new(row: R) -> Self {
        Self(row)
    }
}

#[doc(hidden)]
#[allow(clippy::unused_self, clippy::wrong_self_convention, reason = "`self` by value would cause a move error")]
impl<R: ActiveModelTrait> RootRow<R> {
    pub fn insert<C>(&self, _: C) -> Ready<Result<<R::Entity as EntityTrait>::Model, DbErr>>
    where
        R: WithoutEvents,
    {
        R::impossible()
    }

    pub fn update<C>(&self, _: C) -> Ready<Result<<R::Entity as EntityTrait>::Model, DbErr>>
    where
        R: WithoutEvents,
    {
        R::impossible()
    }

    pub fn update_without_returning<C>(&self, _: C) -> Ready<Result<UpdateResult, DbErr>>
    where
        R: WithoutEvents,
    {
        R::impossible()
    }

    pub fn into_active_model(&self) -> R
    where
        R: WithoutEvents,
    {
        R::impossible()
    }

    pub fn into_ex(&self) -> <R::Entity as EntityTrait>::ActiveModelEx
    where
        R: WithoutEvents,
    {
        R::impossible()
    }

    pub fn reset_all(&self) -> R
    where
        R: WithoutEvents,
    {
        R::impossible()
    }
}

impl<R> Deref for RootRow<R> {
    type Target = R;
    fn deref(&self) -> &R {
        &self.0
    }
}

impl<R> DerefMut for RootRow<R> {
    fn deref_mut(&mut self) -> &mut R {
        &mut self.0
    }
}

impl<R: fmt::Debug> fmt::Debug for RootRow<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
