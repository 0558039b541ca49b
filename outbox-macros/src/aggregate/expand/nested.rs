//! Generates the items that only `nested` roots need.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote};

use super::super::check::Aggregate;

/// Returns the path of a type that only `#[sea_orm::model]` generates. If it is missing, the error points at `nested`.
pub(super) fn dense_type(aggregate: &Aggregate, name: &str) -> Option<TokenStream> {
    let module = &aggregate.module;
    let name = Ident::new(name, Span::call_site().located_at(aggregate.nested.as_ref()?.span));
    Some(quote!(#module #name))
}

/// Rejects a compact entity in another module, whose attributes the macro cannot see.
///
/// SeaORM generates `RelatedEntity` only for the dense format. The glob import then shadows the local struct.
pub(super) fn format_check(aggregate: &Aggregate) -> Option<TokenStream> {
    let Aggregate { module, krate, .. } = aggregate;
    let nested = aggregate.nested.as_ref().filter(|_| !module.is_empty())?;
    let probe = Ident::new("RelatedEntity", Span::call_site().located_at(nested.span));
    Some(quote! {
        #[allow(dead_code, unused_imports, clippy::all, clippy::pedantic)]
        const _: () = {
            struct #probe;
            {
                use #module *;
                #krate::__private::require_dense_entity::<#probe>();
            }
        };
    })
}

/// Returns `Aggregate::__load`, if `nested` lists children.
pub(super) fn load(aggregate: &Aggregate) -> Option<TokenStream> {
    let krate = &aggregate.krate;
    let children = &aggregate.nested.as_ref().filter(|nested| !nested.children.is_empty())?.children;
    let model_ex = dense_type(aggregate, "ModelEx")?;
    let loader = dense_type(aggregate, "EntityLoader")?;
    let with_type = dense_type(aggregate, "EntityLoaderWith")?;
    let nest_type = dense_type(aggregate, "EntityLoaderNest")?;
    let selections = children.iter().map(|(child, grandchild)| {
        let nest = grandchild.as_ref().map(|grandchild| quote!(__nest.#child.#grandchild = true;));
        quote!(__with.#child = true; #nest)
    });
    Some(quote! {
        #[allow(unused_mut, clippy::all, clippy::pedantic)]
        fn __load<__C: #krate::__private::ConnectionTrait>(
            model: Self::Model,
            db: &__C,
        ) -> #krate::__private::LoadFuture<'_, Self> {
            ::std::boxed::Box::pin(async move {
                let mut __with = <#with_type as ::core::default::Default>::default();
                let mut __nest = <#nest_type as ::core::default::Default>::default();
                #(#selections)*
                let models = ::std::vec![<#model_ex as ::core::convert::From<Self::Model>>::from(model)];
                let loaded = #loader::load(models, &__with, &__nest, db).await?.pop();
                ::core::result::Result::Ok(loaded.map(<Self as ::core::convert::From<#model_ex>>::from))
            })
        }
    })
}

/// Returns `Aggregate::__relations`, if `nested` lists children.
pub(super) fn relations(aggregate: &Aggregate) -> Option<TokenStream> {
    let krate = &aggregate.krate;
    let children = &aggregate.nested.as_ref().filter(|nested| !nested.children.is_empty())?.children;
    let field = quote!(#krate::__private::Children);
    let entries = children.iter().map(|(child, grandchild)| {
        let name = child.to_string();
        let below = grandchild.as_ref().map(|grandchild| {
            let name = format!("{child}.{grandchild}");
            quote! {
                for __child in #field::rows(&row.#child) {
                    __relations.push((#name, #field::contents(&__child.#grandchild, __child)));
                }
            }
        });
        quote!(__relations.push((#name, #field::contents(&row.#child, row))); #below)
    });
    Some(quote! {
        #[allow(clippy::all, clippy::pedantic)]
        fn __relations(row: &Self::Row) -> #krate::__private::Relations {
            let mut __relations = ::std::vec::Vec::new();
            #(#entries)*
            __relations
        }
    })
}

/// Returns an expression that applies an `ActiveModelAction` to `row` and its children, and yields the saved model.
fn apply(aggregate: &Aggregate, action: &TokenStream) -> TokenStream {
    let krate = &aggregate.krate;
    quote!({
        let __before = Self::__relations(&row);
        let __counts = #krate::__private::RelatedCounts::of(&row);
        let __written = ::std::boxed::Box::pin(row.action(#krate::__private::ActiveModelAction::#action, conn)).await?;
        #krate::__private::check_saved(__before, Self::__relations(&__written))?;
        __counts.check_saved(&__written)?;
        <Self::SavedModel as ::core::convert::TryFrom<Self::Row>>::try_from(__written)?
    })
}

/// Returns an expression that inserts `row` and its children, except for those that are stored and unchanged.
pub(super) fn insert(aggregate: &Aggregate) -> TokenStream {
    apply(aggregate, &quote!(Insert))
}

/// Returns statements that update `row` and its children, and yield the saved model.
///
/// SeaORM's `Save` updates every row that has a key, so new children are set aside and inserted in a second pass.
pub(super) fn update(aggregate: &Aggregate) -> TokenStream {
    let krate = &aggregate.krate;
    let (save, insert) = (apply(aggregate, &quote!(Save)), insert(aggregate));
    let Some(nested) = aggregate.nested.as_ref().filter(|nested| !nested.children.is_empty()) else { return save };
    let field = quote!(#krate::__private::Children);
    let (mut take, mut restore) = (Vec::new(), Vec::new());
    for (index, (child, grandchild)) in nested.children.iter().enumerate() {
        let (new, below) = (format_ident!("__new_{index}"), format_ident!("__below_{index}"));
        take.push(quote! {
            let #new = #field::take_new(&mut row.#child);
            __has_new |= !#new.is_empty();
        });
        restore.push(quote!(#field::restore(&mut row.#child, #new);));
        let Some(grandchild) = grandchild else { continue };
        take.push(quote! {
            let mut #below = ::std::vec::Vec::new();
            for __child in #field::rows_mut(&mut row.#child) {
                let __new = #field::take_new(&mut __child.#grandchild);
                __has_new |= !__new.is_empty();
                #below.push(__new);
            }
        });
        restore.push(quote! {
            for (__child, __new) in ::core::iter::zip(#field::rows_mut(&mut row.#child), #below) {
                #field::restore(&mut __child.#grandchild, __new);
            }
        });
    }
    restore.reverse();
    quote! {
        let mut __has_new = false;
        #(#take)*
        let __stored = #save;
        if __has_new {
            let mut row = <Self::Row as ::core::convert::From<Self::SavedModel>>::from(__stored);
            #(#restore)*
            #insert
        } else {
            __stored
        }
    }
}

/// Returns an expression that deletes the listed children of `__locked` and then `row`, if `nested` lists children.
///
/// SeaORM's own delete follows every relation, including those to the rows of other aggregates.
pub(super) fn delete_listed(aggregate: &Aggregate) -> Option<TokenStream> {
    let Aggregate { module, krate, .. } = aggregate;
    let children = &aggregate.nested.as_ref().filter(|nested| !nested.children.is_empty())?.children;
    let fields = children.iter().map(|(child, _)| child);
    Some(quote!({
        let stored = <Self::SavedModel as ::core::convert::From<Self::Model>>::from(__locked);
        let mut stored = <Self::Row as ::core::convert::From<Self::SavedModel>>::from(stored);
        #(#krate::__private::Children::remove_all(&mut stored.#fields);)*
        stored.save(conn).await?;
        let row = <#module ActiveModel as ::core::convert::From<Self::Row>>::from(row);
        #krate::__private::ActiveModelTrait::delete(row, conn).await?
    }))
}
