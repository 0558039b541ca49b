//! Generates the items that only `nested` roots need.

use proc_macro2::{Ident, Span, TokenStream};
use quote::quote;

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
