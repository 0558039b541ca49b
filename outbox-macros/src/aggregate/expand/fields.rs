//! Generates the code that roots and children share. Except for `Deref`, it belongs in an impl that has `Self::Model`.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{Path, Type, ext::IdentExt as _, spanned::Spanned as _};

use super::super::{
    fields::{Field, Fields},
    parse::ChildrenArgs,
};

pub(super) fn deref_impls(owner: &Ident, Field { name, ty, .. }: &Field) -> TokenStream {
    quote! {
        #[automatically_derived]
        impl ::core::ops::Deref for #owner {
            type Target = #ty;
            fn deref(&self) -> &Self::Target {
                &self.#name
            }
        }

        #[automatically_derived]
        impl ::core::ops::DerefMut for #owner {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.#name
            }
        }
    }
}

/// Generates the entries of a struct literal for all fields except the row.
pub(super) fn initializers(fields: &Fields, krate: &TokenStream) -> TokenStream {
    let children = fields.children.iter().map(|(field, _)| {
        let children = as_children(&field.ty, krate);
        (field, quote!(#children::from_nodes(::core::option::Option::None)))
    });
    let transient = fields.transient.iter().map(|field| {
        let ty = &field.ty;
        (field, quote!(<#ty as ::core::default::Default>::default()))
    });
    // This expression fits any type. It never runs, because the field has already caused a compile error.
    let invalid = fields.invalid.iter().map(|field| (field, quote!(::core::option::Option::None.unwrap())));
    let all = children.chain(transient).chain(invalid);
    all.map(|(Field { name, conditions, .. }, value)| quote!(#(#conditions)* #name: #value,)).collect()
}

/// Generates the contents of a block that evaluates to the descriptions of the `#[children]` fields.
pub(super) fn tables(fields: &Fields, krate: &TokenStream) -> TokenStream {
    let mut checks = Vec::new();
    let mut tables = Vec::new();
    for (Field { name, ty, conditions }, ChildrenArgs { relation, order_column, generated }) in &fields.children {
        let children = as_children(ty, krate);
        let model = quote!(#children::Model);
        let check = order_column.as_ref().map(|column| position_check(&model, column, krate));
        checks.extend(check.map(|check| quote!(#(#conditions)* #check)));
        let order_column = order_column
            .as_ref()
            .map(column_name)
            .map_or_else(|| quote!(::core::option::Option::None), |name| quote!(::core::option::Option::Some(#name)));
        let generated = listed_fields(&model, generated, krate);
        let name = column_name(name);
        let relation = relation_definition(ty, &model, relation.as_ref(), krate);
        let table = quote!(#children::table(#relation, #order_column, #generated));
        let equality = equality(&model, krate);
        tables.push(quote!(#(#conditions)* #krate::__private::name_field(#name, #equality, #table)));
    }
    quote!(#(#checks)* ::std::vec::Vec::from([#(#tables),*]))
}

/// Generates the child's relation to its parent. A single identifier is a variant of the entity's `Relation`.
fn relation_definition(ty: &Type, model: &TokenStream, selected: Option<&Path>, krate: &TokenStream) -> TokenStream {
    let private = quote!(#krate::__private);
    // The compiler reports a missing relation at the parent's type.
    let parent = quote_spanned!(Span::call_site().located_at(ty.span())=> Self::Model);
    let Some(path) = selected else { return quote!(<#ty as #private::Children<#parent>>::relation()) };
    let relations = quote!(<<#model as #private::ModelTrait>::Entity as #private::EntityTrait>::Relation);
    let variant = path.get_ident().map_or_else(|| quote!(#path), |name| quote!(<#relations>::#name));
    quote!(::core::option::Option::Some(#private::select_relation::<#model>(&#variant)))
}

/// Generates the model's `PartialEq`, which it need not have.
pub(super) fn equality(model: &TokenStream, krate: &TokenStream) -> TokenStream {
    quote!(#krate::__private::ModelType::<#model>(::core::marker::PhantomData).equality())
}

/// Generates `__children` and `__set_children`, unless their defaults apply.
pub(super) fn child_accessors(fields: &Fields, krate: &TokenStream) -> Option<TokenStream> {
    if fields.children.is_empty() {
        return None;
    }
    let mut reads = Vec::new();
    let mut writes = Vec::new();
    for (Field { name, ty, conditions }, _) in &fields.children {
        let children = as_children(ty, krate);
        reads.push(quote!(#(#conditions)* #children::to_nodes(&self.#name)));
        // A field's index is unknown here, because `#[cfg]` may remove earlier fields.
        writes.push(quote! {
            #(#conditions)*
            { self.#name = #children::from_nodes(::core::iter::Iterator::next(&mut __fields)); }
        });
    }
    Some(quote! {
        fn __children(&self) -> ::std::vec::Vec<::std::vec::Vec<#krate::__private::Node>> {
            ::std::vec::Vec::from([#(#reads),*])
        }
        fn __set_children(&mut self, __fields: &[::std::vec::Vec<#krate::__private::Node>]) {
            let mut __fields = __fields.iter();
            #(#writes)*
        }
    })
}

/// Generates an unused closure that accesses the column, so that the compiler checks it and an editor completes it.
fn position_check(model: &TokenStream, column: &Ident, krate: &TokenStream) -> TokenStream {
    let value = quote_spanned!(Span::call_site().located_at(column.span())=> &__model.#column);
    quote! {
        let _ = |__model: &#model| {
            #krate::__private::check_position(#value);
        };
    }
}

/// Generates a slice with the name of each field in `generated(…)`, and the placeholder of its type.
pub(super) fn listed_fields(model: &TokenStream, generated: &[Ident], krate: &TokenStream) -> TokenStream {
    let names = generated.iter().map(column_name);
    quote! {
        &[#((#names, #krate::__private::FieldType::of(|__model: &#model| &__model.#generated).placeholder())),*]
    }
}

fn column_name(column: &Ident) -> String {
    column.unraw().to_string()
}

/// Qualifies every use in the same way. A wrong type then causes identical errors, which the compiler prints once.
fn as_children(ty: &Type, krate: &TokenStream) -> TokenStream {
    quote!(<#ty as #krate::__private::Children<Self::Model>>)
}
