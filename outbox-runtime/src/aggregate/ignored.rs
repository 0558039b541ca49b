//! Finds a value in a `#[sea_orm(ignore)]` field, which a save would lose.
//!
//! SeaORM does not list these fields, but an active model lacks them. Converting a model to one and back therefore
//! resets them and nothing else. `PartialEq` shows quickly whether that has changed the model, and `Debug` has the
//! names of the fields.

use std::{any::Any, marker::PhantomData, ops::Deref};

use sea_orm::DbErr;

use super::{entity::AnyEntity, untyped::UntypedRow};

type Compare = fn(&dyn Any, &dyn Any) -> bool;

/// The `PartialEq` of a model, if it has one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Equality(Option<Compare>);

impl Equality {
    /// Returns the result for a model without `PartialEq`. See [`ModelType`].
    pub fn equality(&self) -> Self {
        *self
    }

    fn holds(self, left: &UntypedRow, right: &UntypedRow) -> bool {
        self.0.is_some_and(|compare| compare(left.as_any(), right.as_any()))
    }
}

/// Gives generated code the [`Equality`] of `M`. If the bound of the method does not hold, the call is dereferenced.
#[derive(derive_more::Debug)]
#[debug("ModelType")]
pub struct ModelType<M>(pub PhantomData<M>);

impl<M: PartialEq + 'static> ModelType<M> {
    /// Returns the model's `PartialEq`.
    pub fn equality(&self) -> Equality {
        Equality(Some(|left, right| left.downcast_ref::<M>() == right.downcast_ref::<M>()))
    }
}

impl<M> Deref for ModelType<M> {
    type Target = Equality;

    fn deref(&self) -> &Equality {
        &Equality(None)
    }
}

/// The ignored fields of one table.
pub(super) struct IgnoredFields<'a> {
    pub(super) entity: &'static dyn AnyEntity,
    pub(super) equality: Equality,
    /// The entries of `silent(…)` that name neither columns nor children.
    pub(super) silent: Vec<&'a str>,
}

impl IgnoredFields<'_> {
    /// Returns the name of a field that has neither its default nor its value in `loaded`, which `after_save` can set.
    /// The name is `_` if the model's `Debug` hides the field.
    pub(super) fn find_assigned(&self, row: &UntypedRow, loaded: Option<&UntypedRow>) -> Result<Option<String>, DbErr> {
        let is_equal = |left, right| self.equality.holds(left, right);
        if loaded.is_some_and(|loaded| is_equal(row, loaded)) {
            return Ok(None);
        }
        let reset = self.entity.to_active(row)?.into_model()?;
        if is_equal(row, &reset) {
            return Ok(None);
        }
        let defaults = fields(&reset);
        let mut assigned = fields(row);
        assigned.retain(|field| !defaults.contains(field));
        if assigned.is_empty() {
            let reset_loaded = loaded.map(|loaded| self.entity.to_active(loaded)?.into_model()).transpose()?;
            let had_defaults =
                loaded.zip(reset_loaded.as_ref()).is_none_or(|(old, reset)| self.equality.holds(old, reset));
            // A model with NaN differs even from itself.
            return Ok((is_equal(row, row) && had_defaults && self.silent.is_empty()).then(|| "_".to_owned()));
        }
        let old = loaded.map(fields).unwrap_or_default();
        assigned.retain(|field| !old.contains(field) && !self.silent.contains(&field.0.as_str()));
        Ok(assigned.into_iter().next().map(|(name, _)| name))
    }
}

/// Returns the name and the text of each field. The lines of a nested value are indented further.
fn fields(row: &UntypedRow) -> Vec<(String, String)> {
    let mut fields: Vec<(String, String)> = Vec::new();
    for line in row.to_pretty().lines() {
        let is_name = |name: &str| name.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
        if let Some((name, value)) = line.strip_prefix("    ").and_then(|line| line.split_once(": "))
            && is_name(name)
        {
            fields.push((name.to_owned(), value.to_owned()));
        } else if let Some((_, value)) = fields.last_mut() {
            value.push_str(line);
        }
    }
    fields
}
