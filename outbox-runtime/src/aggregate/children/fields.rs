//! Converts between the application's types of children and [`Node`]s.

use sea_orm::{
    EntityTrait, FromQueryResult, IntoActiveModel, ModelTrait, Related, RelationDef, RelationTrait as _, TryIntoModel,
};

use super::relation::{Field, Relation};
use crate::aggregate::{
    columns::ListedField,
    untyped::{Node, UntypedRow},
};

/// An element of a `#[children]` field: an entity's model, or a struct that has children of its own.
///
/// Every model implements this. For a struct, use [`#[derive(Child)]`](macro@crate::aggregate::Child).
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a child of an aggregate",
    note = "use an entity's `Model`, or a struct with `#[derive(Child)]`"
)]
pub trait Child: Sized {
    /// The model of the child's own row.
    type Model: ModelTrait + Sync + 'static;

    #[doc(hidden)]
    fn __new(model: Self::Model) -> Self;

    #[doc(hidden)]
    fn __model(&self) -> &Self::Model;

    #[doc(hidden)]
    fn __tables() -> Vec<Field> {
        Vec::new()
    }

    #[doc(hidden)]
    fn __children(&self) -> Vec<Vec<Node>> {
        Vec::new()
    }

    #[doc(hidden)]
    fn __set_children(&mut self, _: &[Vec<Node>]) {}
}

#[diagnostic::do_not_recommend]
impl<M: ModelTrait + Sync + 'static> Child for M {
    type Model = M;

    fn __new(model: M) -> Self {
        model
    }

    fn __model(&self) -> &M {
        self
    }
}

/// The type of a `#[children]` field next to a row of type `P`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot hold the children of `{P}`",
    note = "use a `Vec` or an `Option` of an entity's `Model`, or of a `#[derive(Child)]` struct"
)]
pub trait Children<P>: Sized {
    /// The model of each child's row.
    type Model;

    /// Returns the relation of a field that selects none.
    fn relation() -> Option<RelationDef>
    where
        Self::Model: ChildOf<P>,
    {
        <Self::Model as ChildOf<P>>::relation()
    }

    /// Describes the field, given its attribute. `relation` is `None` if it passes through a junction table.
    ///
    /// # Errors
    /// Fails if the relation or one of the columns is not supported.
    fn table(relation: Option<RelationDef>, position: Option<&str>, generated: &[ListedField]) -> Field;

    /// Copies the rows.
    fn to_nodes(&self) -> Vec<Node>;

    /// Reverses [`Children::to_nodes`].
    fn from_nodes(nodes: Option<&Vec<Node>>) -> Self;
}

#[diagnostic::do_not_recommend]
impl<P, T, M, E> Children<P> for Vec<T>
where
    P: ModelTrait,
    T: Child<Model = M>,
    M: ModelTrait<Entity = E> + FromQueryResult + IntoActiveModel<E::ActiveModel> + Sync + 'static,
    E: EntityTrait<Model = M>,
    E::ActiveModel: TryIntoModel<M> + PartialEq + Send + Sync,
{
    type Model = M;

    fn table(relation: Option<RelationDef>, position: Option<&str>, generated: &[ListedField]) -> Field {
        Relation::describe::<E, P::Entity>(relation, position, generated, T::__tables)
    }

    fn to_nodes(&self) -> Vec<Node> {
        self.iter().map(to_node).collect()
    }

    fn from_nodes(nodes: Option<&Vec<Node>>) -> Self {
        nodes.into_iter().flatten().filter_map(from_node).collect()
    }
}

#[diagnostic::do_not_recommend]
impl<P, T: Child> Children<P> for Option<T>
where
    Vec<T>: Children<P>,
{
    type Model = T::Model;

    fn table(relation: Option<RelationDef>, position: Option<&str>, generated: &[ListedField]) -> Field {
        Vec::<T>::table(relation, position, generated).map(Relation::into_single)
    }

    fn to_nodes(&self) -> Vec<Node> {
        self.iter().map(to_node).collect()
    }

    fn from_nodes(nodes: Option<&Vec<Node>>) -> Self {
        from_node(nodes?.first()?)
    }
}

/// A model whose entity implements `Related` for that of `P`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no single relation to `{P}`",
    note = "the child's entity needs a `belongs_to` relation to the parent's, and must implement `Related` for it",
    note = "if it has several such relations, select one with `#[children(relation = Variant)]`"
)]
pub trait ChildOf<P> {
    /// Returns the relation, unless it passes through a junction table.
    fn relation() -> Option<RelationDef>;
}

#[diagnostic::do_not_recommend]
impl<P: ModelTrait, M: ModelTrait<Entity: Related<P::Entity>>> ChildOf<P> for M {
    fn relation() -> Option<RelationDef> {
        M::Entity::via().is_none().then(M::Entity::to)
    }
}

/// Implements `#[children(relation = …)]`.
pub fn select_relation<M: ModelTrait>(relation: &<M::Entity as EntityTrait>::Relation) -> RelationDef {
    relation.def()
}

fn to_node<T: Child>(child: &T) -> Node {
    Node { row: UntypedRow::new(child.__model().clone()), children: child.__children() }
}

fn from_node<T: Child>(node: &Node) -> Option<T> {
    let mut child = T::__new(node.row.model::<T::Model>().ok()?.clone());
    child.__set_children(&node.children);
    Some(child)
}

/// The type of an order column.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be used as an order column",
    label = "the column named by `order_column = …` must be an integer"
)]
pub trait Position {}

macro_rules! position {
    ($($ty:ty),*) => {$(
        #[diagnostic::do_not_recommend]
        impl Position for $ty {}
        #[diagnostic::do_not_recommend]
        impl Position for Option<$ty> {}
    )*};
}

position!(i8, i16, i32, i64, u8, u16, u32, u64);

/// Compiles only for an integer.
pub fn check_position<P: Position>(_: &P) {}
