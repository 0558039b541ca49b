//! Rows without their Rust type, so that the code that compares and orders them is compiled once.
//!
//! An application compiles a generic function for each set of type arguments, so the public API converts each of its
//! types at once:
//!
//! - A root becomes `AnyRoot` (`aggregate/root.rs`), and a static `Table` that describes it.
//! - An entity and its active model become `AnyEntity` and `ActiveRow` (`aggregate/entity.rs`).
//! - A model becomes `UntypedRow`.
//! - A pool or transaction becomes `ConnectionKind` (`db/connection.rs`).
//! - An event becomes `AnyPayload` and `PayloadInfo` (`event/validate.rs` and `event/payload.rs`).

use std::{any::Any, fmt::Debug, sync::Arc};

use sea_orm::{DbErr, EntityTrait, Iterable as _, ModelTrait, Value, sea_query::ValueTuple};

use crate::db::TableId;

/// A model of any entity. Columns are identified by their index in the entity's `Column`. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct UntypedRow(Arc<dyn AnyModel>);

impl UntypedRow {
    pub(super) fn new<M: ModelTrait + Sync + 'static>(model: M) -> Self {
        Self(Arc::new(model))
    }

    pub(super) fn get(&self, column: usize) -> Value {
        self.0.value(column).unwrap_or(Value::Bool(None))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = Value> {
        (0..).map_while(|column| self.0.value(column))
    }

    pub(super) fn set(&mut self, column: usize, value: Value) -> Result<(), DbErr> {
        if self.get(column) != value {
            *self = self.0.with_value(column, value)?;
        }
        Ok(())
    }

    /// Returns the table and primary key.
    pub(super) fn id(&self) -> RowIdentity {
        (self.0.table(), self.0.key())
    }

    pub(super) fn key(&self) -> ValueTuple {
        self.0.key()
    }

    pub(super) fn model<M: 'static>(&self) -> Result<&M, DbErr> {
        self.as_any().downcast_ref().ok_or_else(other_entity)
    }

    pub(super) fn as_any(&self) -> &dyn Any {
        &*self.0
    }

    /// Returns the model's `Debug` output, with a line for each field.
    pub(super) fn to_pretty(&self) -> String {
        format!("{:#?}", self.0)
    }
}

pub(super) fn other_entity() -> DbErr {
    DbErr::Type("the row belongs to another entity".into())
}

/// Ignored fields do not count, and NaN equals NaN.
impl PartialEq for UntypedRow {
    fn eq(&self, other: &Self) -> bool {
        self.values().eq(other.values())
    }
}

pub(super) type RowIdentity = (TableId, ValueTuple);

trait AnyModel: Any + Debug + Send + Sync {
    fn value(&self, column: usize) -> Option<Value>;
    fn with_value(&self, column: usize, value: Value) -> Result<UntypedRow, DbErr>;
    fn table(&self) -> TableId;
    fn key(&self) -> ValueTuple;
}

impl<M: ModelTrait + Sync + 'static> AnyModel for M {
    fn value(&self, column: usize) -> Option<Value> {
        Some(self.get(<M::Entity as EntityTrait>::Column::iter().nth(column)?))
    }

    fn with_value(&self, column: usize, value: Value) -> Result<UntypedRow, DbErr> {
        let mut model = self.clone();
        if let Some(column) = <M::Entity as EntityTrait>::Column::iter().nth(column) {
            model.try_set(column, value)?;
        }
        Ok(UntypedRow::new(model))
    }

    fn table(&self) -> TableId {
        TableId::of(&M::Entity::default())
    }

    fn key(&self) -> ValueTuple {
        self.get_primary_key_value()
    }
}

/// A row with one list of children per field.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    pub(super) row: UntypedRow,
    pub(super) children: Vec<Vec<Node>>,
}

impl Node {
    pub(super) fn field(&self, index: usize) -> &[Node] {
        self.children.get(index).map_or(&[], Vec::as_slice)
    }
}

pub(super) fn integer(value: &Value) -> Option<i128> {
    match *value {
        Value::TinyInt(number) => number.map(i128::from),
        Value::SmallInt(number) => number.map(i128::from),
        Value::Int(number) => number.map(i128::from),
        Value::BigInt(number) => number.map(i128::from),
        Value::TinyUnsigned(number) => number.map(i128::from),
        Value::SmallUnsigned(number) => number.map(i128::from),
        Value::Unsigned(number) => number.map(i128::from),
        Value::BigUnsigned(number) => number.map(i128::from),
        _ => None,
    }
}

/// Converts `number` to the integer type of `example`, if it fits.
pub(super) fn integer_like(example: &Value, number: i128) -> Option<Value> {
    match example {
        Value::TinyInt(_) => i8::try_from(number).ok().map(Value::from),
        Value::SmallInt(_) => i16::try_from(number).ok().map(Value::from),
        Value::Int(_) => i32::try_from(number).ok().map(Value::from),
        Value::BigInt(_) => i64::try_from(number).ok().map(Value::from),
        Value::TinyUnsigned(_) => u8::try_from(number).ok().map(Value::from),
        Value::SmallUnsigned(_) => u16::try_from(number).ok().map(Value::from),
        Value::Unsigned(_) => u32::try_from(number).ok().map(Value::from),
        Value::BigUnsigned(_) => u64::try_from(number).ok().map(Value::from),
        _ => None,
    }
}
