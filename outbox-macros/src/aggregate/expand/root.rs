//! Generates the root struct and its trait impls.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::ItemStruct;

use super::{
    super::{
        changes,
        check::{Aggregate, Version},
        fields::{Field, Fields},
        silent,
    },
    fields,
};

pub(super) fn expand(aggregate: &Aggregate, fields: &Fields) -> TokenStream {
    let definition = definition(aggregate);
    let deref = fields::deref_impls(&aggregate.root, &fields.row);
    let aggregate_impl = aggregate_impl(aggregate, fields);
    let descriptor = descriptor(aggregate);
    let Aggregate { root, krate, .. } = aggregate;
    let tracked = aggregate.changes.is_some().then(|| {
        quote! {
            #[automatically_derived]
            impl #krate::aggregate::Tracked for #root {
                const __HAS_CHANGES: () = ();
            }
        }
    });
    quote! {
        #definition #deref #aggregate_impl #tracked #descriptor
        #krate::__private::inventory::submit! {
            #krate::__private::LinkedTable(<#root as #krate::aggregate::Aggregate>::__table)
        }
    }
}

/// Returns the name of the field that the macro adds.
///
/// A derive above `#[aggregate]` is not part of the input, and does not receive this field. `Clone` then fails with
/// "missing field", and the field's name is the only part of that error that can state the remedy. A struct with
/// derives in the right place gets the short name, because `Debug` prints it.
pub(super) fn state_field(Aggregate { item, .. }: &Aggregate) -> Ident {
    let hint = if has_attribute(item, "derive") { "" } else { "_put_derives_below_aggregate" };
    format_ident!("__outbox_state{hint}")
}

fn has_attribute(item: &ItemStruct, name: &str) -> bool {
    item.attrs.iter().any(|attribute| attribute.path().is_ident(name))
}

fn definition(aggregate: &Aggregate) -> TokenStream {
    let Aggregate { item, vis, root, krate, .. } = aggregate;
    let ItemStruct { attrs, struct_token, .. } = item;
    let state = state_field(aggregate);
    let must_use = (!has_attribute(item, "must_use"))
        .then(|| quote!(#[must_use = "an aggregate root does nothing until it is saved: call `.save(&db).await?`"]));
    let mut definition = quote! {
        #(#attrs)*
        #[derive(#krate::__private::SkipState)]
        #must_use
        #vis #struct_token #root
    };
    if let syn::Fields::Named(body) = &item.fields {
        let fields = body.named.iter();
        // With the user's braces, diagnostics point at the struct instead of the attribute.
        body.brace_token.surround(&mut definition, |tokens| {
            tokens.extend(quote! {
                #(#fields,)*
                /// The loaded rows and unsaved events. Added by `#[aggregate]`, and initialized by `new`.
                #[serde(skip)]
                #state: #krate::__private::RootState<#root>,
            });
        });
    }
    definition
}

fn aggregate_impl(aggregate: &Aggregate, fields: &Fields) -> TokenStream {
    let Aggregate { root, name, sequence_name, generated, krate, .. } = aggregate;
    let Field { name: row, ty: model, .. } = &fields.row;
    let state = state_field(aggregate);
    let generated = fields::listed_fields(&quote!(Self::Model), generated, krate);
    let equality = fields::equality(&quote!(Self::Model), krate);
    let silent_checks = silent::field_checks(&aggregate.silent, fields);
    let silent = silent::description(&aggregate.silent);
    let changes = aggregate.changes.as_ref().map(|listed| changes::description(listed, krate));
    let tables = fields::tables(fields, krate);
    let initializers = fields::initializers(fields, krate);
    let accessors = fields::child_accessors(fields, krate);
    let version = aggregate.version.as_ref().map(|version| version_items(aggregate, version));
    quote! {
        #[automatically_derived]
        #[allow(clippy::all, clippy::pedantic)]
        impl #krate::aggregate::Aggregate for #root {
            const NAME: &'static str = #name;
            const SEQUENCE_NAME: &'static str = #sequence_name;
            type Model = #model;
            type Entity = <#model as #krate::__private::ModelTrait>::Entity;
            type Row = <Self::Entity as #krate::__private::EntityTrait>::ActiveModel;
            fn __table() -> &'static #krate::__private::Table {
                static TABLE: ::std::sync::OnceLock<#krate::__private::Table> = ::std::sync::OnceLock::new();
                #silent_checks
                TABLE.get_or_init(|| {
                    let __fields = { #tables };
                    #krate::__private::describe_root::<Self>(#generated, #equality, __fields) #silent #changes
                })
            }
            fn __new(__model: Self::Model, __state: #krate::__private::RootState<Self>) -> Self {
                Self { #row: __model, #initializers #state: __state }
            }
            #accessors
            fn __parts(&self) -> (&Self::Model, &#krate::__private::RootState<Self>) {
                (&self.#row, &self.#state)
            }
            fn __parts_mut(&mut self) -> (&mut Self::Model, &mut #krate::__private::RootState<Self>) {
                (&mut self.#row, &mut self.#state)
            }
            #version
        }
    }
}

fn version_items(Aggregate { krate, .. }: &Aggregate, Version { field, column }: &Version) -> TokenStream {
    let columns = quote!(<Self::Entity as #krate::__private::EntityTrait>::Column);
    // Use the span of the `version` argument, so that a non-integer column is reported there.
    let span = Span::call_site().located_at(field.span());
    let version = quote_spanned!(span=> &__model.#field);
    quote! {
        const __VERSION: ::core::option::Option<#columns> = {
            let _ = |__model: &Self::Model| #krate::__private::check_version(#version);
            ::core::option::Option::Some(<#columns>::#column)
        };
    }
}

pub(super) fn descriptor(aggregate: &Aggregate) -> TokenStream {
    let Aggregate { root, name, sequence_name, former_names, krate, .. } = aggregate;
    let formerly = (!former_names.is_empty()).then(|| quote!(.__formerly(&[#(#former_names),*])));
    let tenant = aggregate.tenant.map(|tenant| quote!(.__tenant(#tenant)));
    let changes = aggregate.changes.is_some().then(|| quote!(.__changes()));
    quote! {
        #krate::__private::inventory::submit! {
            #krate::event::AggregateDescriptor::__new(
                #name,
                #sequence_name,
                ::core::concat!(::core::module_path!(), "::", ::core::stringify!(#root)),
            )
            #formerly
            #tenant
            #changes
        }
    }
}
