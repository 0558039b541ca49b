//! Inspects and rearranges the relations that are listed in `nested(…)`.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use std::fmt::Debug;

use sea_orm::{ActiveBelongsTo, ActiveHasMany, ActiveHasOne, ActiveModelTrait, BelongsToCardinality, EntityTrait};

use super::row::{WriteError, has_unchanged_key};

/// The state of a relation field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Nothing, and saving cannot delete rows that look absent.
    Nothing,
    /// A list that looks empty, although its stored parent may have children.
    Unloaded,
    /// Rows to save.
    Rows,
    /// A list that replaces the stored one.
    Replacement,
}

/// The name and contents of each listed relation field in a row and its children. Parents precede their children.
pub type Relations = Vec<(&'static str, Contents)>;

/// A relation field that is listed in `nested(…)`. The defaults describe a relation that owns no rows.
pub trait Children {
    /// The active model of a child.
    type Row;

    /// Describes the field, which belongs to `parent`.
    fn contents<P: ActiveModelTrait>(&self, _parent: &P) -> Contents {
        Contents::Nothing
    }

    /// Returns the children.
    fn rows(&self) -> &[Self::Row] {
        &[]
    }

    /// Returns the children for modification.
    fn rows_mut(&mut self) -> &mut [Self::Row] {
        &mut []
    }

    /// Removes the children that were not read from the database, and returns them with their positions.
    fn take_new(&mut self) -> Vec<(usize, Self::Row)> {
        Vec::new()
    }

    /// Reverses [`Children::take_new`].
    fn restore(&mut self, _new: Vec<(usize, Self::Row)>) {}

    /// Makes the next save of the parent remove the related rows that it owns.
    fn remove_all(&mut self) {}
}

impl<E: EntityTrait> Children for ActiveHasMany<E> {
    type Row = E::ActiveModelEx;

    fn contents<P: ActiveModelTrait>(&self, parent: &P) -> Contents {
        match self {
            Self::NotSet if has_unchanged_key(parent) => Contents::Unloaded,
            Self::NotSet => Contents::Nothing,
            Self::Replace(_) => Contents::Replacement,
            _ => Contents::Rows,
        }
    }

    fn rows(&self) -> &[Self::Row] {
        self.as_slice()
    }

    fn rows_mut(&mut self) -> &mut [Self::Row] {
        match self {
            Self::Replace(rows) | Self::Append(rows) => rows.as_mut_slice(),
            _ => &mut [],
        }
    }

    fn take_new(&mut self) -> Vec<(usize, Self::Row)> {
        let mut new = Vec::new();
        if let Self::Replace(rows) | Self::Append(rows) = self {
            for (position, row) in std::mem::take(rows).into_iter().enumerate() {
                if has_unchanged_key(&row) {
                    rows.push(row);
                } else {
                    new.push((position, row));
                }
            }
        }
        new
    }

    fn restore(&mut self, new: Vec<(usize, Self::Row)>) {
        for (position, row) in new {
            let rows = self.as_mut_vec();
            rows.insert(position.min(rows.len()), row);
        }
    }

    fn remove_all(&mut self) {
        *self = Self::Replace(Vec::new());
    }
}

impl<E: EntityTrait> Children for ActiveHasOne<E> {
    type Row = E::ActiveModelEx;

    fn contents<P: ActiveModelTrait>(&self, _: &P) -> Contents {
        if self.is_set() { Contents::Rows } else { Contents::Nothing }
    }

    fn rows(&self) -> &[Self::Row] {
        match self {
            Self::Set(Some(row)) => std::slice::from_ref(&**row),
            _ => &[],
        }
    }

    fn rows_mut(&mut self) -> &mut [Self::Row] {
        match self {
            Self::Set(Some(row)) => std::slice::from_mut(&mut **row),
            _ => &mut [],
        }
    }

    fn take_new(&mut self) -> Vec<(usize, Self::Row)> {
        let Self::Set(slot) = self else { return Vec::new() };
        slot.take_if(|row| !has_unchanged_key(&**row)).into_iter().map(|row| (0, *row)).collect()
    }

    fn restore(&mut self, mut new: Vec<(usize, Self::Row)>) {
        if let Some((_, row)) = new.pop() {
            *self = Self::Set(Some(Box::new(row)));
        }
    }

    fn remove_all(&mut self) {
        *self = Self::Set(None);
    }
}

impl<T: BelongsToCardinality> Children for ActiveBelongsTo<T> {
    type Row = <<T as BelongsToCardinality>::Entity as EntityTrait>::ActiveModelEx;
}

/// Fails if a relation is missing from the row that SeaORM returned, which is the only sign that it was not saved.
pub fn check_saved(before: Relations, after: Relations) -> Result<(), WriteError> {
    let is_set = |contents: Contents| matches!(contents, Contents::Rows | Contents::Replacement);
    for ((name, before), (_, after)) in before.into_iter().zip(after) {
        if is_set(before) && !is_set(after) {
            return Err(WriteError::UnsupportedRelation(name));
        }
    }
    Ok(())
}

/// The numbers of rows and of replaced lists in an `ActiveModelEx`, across all of its relations.
#[derive(Clone, Copy, Debug)]
pub struct RelatedCounts {
    rows: usize,
    replacements: usize,
}

impl RelatedCounts {
    /// Counts in the derived `Debug` output, because SeaORM has no other way to visit a relation without naming it.
    pub fn of(row: &impl Debug) -> Self {
        let text = format!("{row:?}");
        Self { rows: text.matches("ActiveModelEx {").count(), replacements: text.matches(": Replace([").count() }
    }

    /// Extends [`check_saved`] to the relations that are not listed in `nested(…)`.
    pub fn check_saved(self, written: &impl Debug) -> Result<(), WriteError> {
        let after = Self::of(written);
        if after.rows < self.rows || after.replacements < self.replacements {
            return Err(WriteError::UnsupportedRelation("<unlisted relation>"));
        }
        Ok(())
    }
}
