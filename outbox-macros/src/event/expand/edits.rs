//! Generates the code that edits a payload's JSON, and reverts those edits in its schema.
//!
//! Local variables have mixed-site hygiene, so that they do not shadow names in the user's expressions.

use std::collections::BTreeSet;

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{Type, ext::IdentExt as _, spanned::Spanned as _};

use super::super::{
    added_value::AddedValue,
    check::EventDefinition,
    edit::{self, Action, Conversion, Edit},
    field_path::Segment,
    layout::{stored_field, stored_keys},
    model::{JsonStep, Shape, Version},
};

/// Generates `Payload::__EDIT` and `Payload::__REVERT`, omitting those that would be empty.
pub(super) fn payload_constants(event: &EventDefinition, version: &Version) -> Option<TokenStream> {
    let EventDefinition { krate, attributes, lint_allows, .. } = event;
    let Shape::Fields(fields) = &version.shape else { return None };
    let mut visits = Vec::new();
    let mut reverts = Vec::new();
    for field in version.edited_fields() {
        let keys = stored_keys(attributes, fields, &field.name);
        for edit in edit::applied(&field.edits) {
            visits.push(visit(krate, &edit.below(keys.first())));
            visits.extend(keys.iter().skip(1).map(|alias| visit(krate, &edit.below(Some(alias)))));
        }
        let key = stored_field(attributes, fields, &field.name).map(|field| {
            let written = field.serialize_name;
            let read = field.deserialize_name;
            if written == read {
                return quote!(#read);
            }
            quote_spanned!(Span::mixed_site()=> if contract.is_serialize() { #written } else { #read })
        });
        reverts.extend(edit::reverted(&field.edits).map(|edit| revert(krate, key.as_ref(), edit)));
    }
    let edit = (!visits.is_empty()).then(|| {
        quote_spanned! {Span::mixed_site()=>
            #(#lint_allows)*
            const __EDIT: ::core::option::Option<
                fn(&mut #krate::__private::Json, &mut &'static str) -> ::core::result::Result<(), #krate::BoxError>,
            > = ::core::option::Option::Some(|json, at| {
                #(#visits)*
                ::core::result::Result::Ok(())
            });
        }
    });
    (!reverts.is_empty()).then(|| {
        quote_spanned! {Span::mixed_site()=>
            #edit
            #(#lint_allows)*
            const __REVERT: ::core::option::Option<
                fn(&mut #krate::__private::schemars::Schema, #krate::__private::schemars::generate::Contract),
            > = ::core::option::Option::Some(|schema, contract| { #(#reverts)* });
        }
    })
}

/// Generates the descriptor's `edited`, `removed` and `clock_reads`, omitting those that would be empty.
pub(super) fn descriptor_fields(event: &EventDefinition) -> TokenStream {
    let mut edited = Vec::new();
    let mut removed = Vec::new();
    for version @ Version { number, removed_paths, .. } in &event.versions {
        for field in version.edited_fields() {
            let name = field.name.unraw().to_string();
            let steps: BTreeSet<u16> = field.edits.iter().map(|edit| edit.version).collect();
            edited.extend(steps.iter().map(|step| quote!((#number, #step, #name))));
        }
        removed.extend(removed_paths.iter().map(|path| quote!((#number, #path))));
    }
    let edited = (!edited.is_empty()).then(|| quote!(edited: &[#(#edited),*],));
    let removed = (!removed.is_empty()).then(|| quote!(removed: &[#(#removed),*],));
    let reads = event.clock_reads.iter().map(|(version, path)| quote!((#version, #path)));
    let clock_reads = (!event.clock_reads.is_empty()).then(|| quote!(clock_reads: &[#(#reads),*],));
    quote!(#edited #removed #clock_reads)
}

/// Generates the body of an upcast between two versions that have no struct.
pub(super) fn json_step(krate: &TokenStream, JsonStep { copies, removed, edits }: &JsonStep) -> TokenStream {
    let moves = (!copies.is_empty() || !removed.is_empty()).then(|| {
        let count = copies.len();
        let copies = copies.iter().map(|(sources, target)| {
            quote_spanned! {Span::mixed_site()=>
                (#target, [#(#sources),*].iter().find_map(|key| object.get(*key)).cloned())
            }
        });
        quote_spanned! {Span::mixed_site()=>
            if let ::core::option::Option::Some(object) = json.as_object_mut() {
                let copies: [(&str, ::core::option::Option<#krate::__private::Json>); #count] = [#(#copies),*];
                #(object.remove(#removed);)*
                for (key, value) in copies {
                    object.extend(value.map(|value| (::std::string::String::from(key), value)));
                }
            }
        }
    });
    let visits = edits.iter().map(|edit| visit(krate, edit));
    let edit = quote_spanned! {Span::mixed_site()=> |json, at| {
        let _ = (&json, &at);
        #moves
        #(#visits)*
        ::core::result::Result::Ok(())
    }};
    quote!(let _ = cx; #krate::__private::edit_json::<Self>(old.0, #edit).map(Self))
}

fn visit(krate: &TokenStream, Edit { text, path, name, action, .. }: &Edit) -> TokenStream {
    let span = Span::mixed_site();
    let in_object = |body: TokenStream| {
        quote_spanned! {span=>
            if let ::core::option::Option::Some(object) = value.as_object_mut() { #body }
        }
    };
    let body = match action {
        Action::Add(added) => {
            let added = json_value(krate, added);
            in_object(quote_spanned!(span=> object.insert(::std::string::String::from(#name), #added);))
        }
        Action::Remove(_) => in_object(quote_spanned!(span=> object.remove(#name);)),
        Action::Retype(old, conversion) => in_object(convert(krate, name, old, conversion)),
        Action::Rename(new) => quote_spanned!(span=> #krate::__private::rename_key(value, #name, #new);),
        Action::RenameVariant(new) => quote_spanned! {span=>
            if value.as_str() == ::core::option::Option::Some(#name) {
                *value = #krate::__private::Json::from(#new);
            } else {
                #krate::__private::rename_key(value, #name, #new);
            }
        },
    };
    let path = segments(krate, path);
    quote_spanned! {span=>
        *at = #text;
        #krate::__private::visit(json, &[#path], &mut |value| { #body ::core::result::Result::Ok(()) })?;
    }
}

fn json_value(krate: &TokenStream, value: &AddedValue) -> TokenStream {
    match value {
        AddedValue::Null => quote!(#krate::__private::Json::Null),
        AddedValue::EmptyArray => quote!(#krate::__private::Json::Array(::std::vec::Vec::new())),
        AddedValue::EmptyObject => quote!(#krate::__private::Json::Object(::core::default::Default::default())),
        AddedValue::Serialized(value) => quote!(#krate::__private::to_json(#value)?),
    }
}

/// Generates the conversion of one key. An absent key is converted only if the old type accepts `null`.
fn convert(krate: &TokenStream, key: &str, old: &Type, conversion: &Conversion) -> TokenStream {
    let (function, output, propagate) = match conversion {
        Conversion::With(function) => (function, quote!(_), None),
        Conversion::TryWith(function) => (function, quote!(::core::result::Result<_, _>), Some(quote!(?))),
        Conversion::None | Conversion::From(_) => return TokenStream::new(),
    };
    quote_spanned! {Span::mixed_site().located_at(function.span())=>
        let stored = object.get(#key);
        let parsed = <#old as #krate::__private::serde::Deserialize<'_>>::deserialize(
            stored.unwrap_or(&#krate::__private::Json::Null),
        );
        if stored.is_some() || parsed.is_ok() {
            let convert: fn(#old) -> #output = #function;
            let converted = #krate::__private::to_json(convert(parsed?) #propagate)?;
            object.insert(::std::string::String::from(#key), converted);
        }
    }
}

fn revert(krate: &TokenStream, key: Option<&TokenStream>, edit: &Edit) -> TokenStream {
    let Edit { version, text, path, name, action, .. } = edit;
    let (clause, undo) = match action {
        Action::Add(_) => ("added", quote!(Add(#name))),
        Action::Rename(new) => ("renamed", quote!(Rename(#name, #new))),
        Action::RenameVariant(new) => ("renamed", quote!(Variant(#name, #new))),
        Action::Remove(old) => ("removed", quote!(Remove(#name, #krate::__private::schema_of::<#old>))),
        Action::Retype(old, _) => ("retyped", quote!(Retype(#name, #krate::__private::schema_of::<#old>))),
    };
    let target = edit.new_name().map(|new| format!(" => {new}")).unwrap_or_default();
    let label = format!("`{clause}({text}{target})` in version {version}");
    let key = key.map(|key| quote!(#krate::__private::Segment::Key(#key),));
    let path = segments(krate, path);
    quote_spanned! {Span::mixed_site()=>
        #krate::__private::revert(
            schema,
            ::core::clone::Clone::clone(&contract),
            #label,
            &[#key #path],
            #krate::__private::Undo::#undo,
        );
    }
}

fn segments(krate: &TokenStream, path: &[Segment]) -> TokenStream {
    let segments = path.iter().map(|segment| match segment {
        Segment::Key(key) => quote!(Key(#key)),
        Segment::Values => quote!(Values),
        Segment::Tagged(tag, name) => quote!(Tagged(#tag, #name)),
    });
    quote!(#(#krate::__private::Segment::#segments),*)
}
