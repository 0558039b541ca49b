//! Code generation for `#[derive(DomainEvent)]`.

mod edits;
mod external;
mod history;

use proc_macro2::TokenStream;
use quote::quote;
use syn::ext::IdentExt as _;

use super::{
    check::EventDefinition,
    model::{PayloadField, Shape, Version},
    redact::Redaction,
    serde_attrs::find_serde_key,
};

pub(super) fn event(event: &EventDefinition) -> TokenStream {
    let EventDefinition {
        ident,
        event_type,
        version,
        retired,
        formerly,
        krate,
        versions,
        redactions,
        omissible_types,
        ..
    } = event;
    let domain_event_impl = (!retired).then(|| {
        quote! {
            #[automatically_derived]
            impl #krate::DomainEvent for #ident {}
        }
    });
    let upcast = if *retired {
        quote!(|_| ::core::result::Result::Ok(::core::option::Option::None))
    } else {
        quote!(|raw| #krate::__private::upcast_to_json(<#ident as #krate::Payload>::load(raw)))
    };
    let rewrite = (!retired).then(|| quote!(rewrite: #krate::__private::rewrite_json::<#ident>,));
    let history = history::expand(event);
    // JSON-only versions have no schema.
    let with_struct = || versions.iter().filter(|version| !matches!(version.shape, Shape::Json));
    let schemas = with_struct().map(|version| {
        let ident = &version.ident;
        if version.edited_fields().next().is_some() {
            quote!(#krate::__private::payload_schema::<#ident>)
        } else {
            quote!(#krate::__private::schema_of::<#ident>)
        }
    });
    let structs = with_struct().map(|version| &version.ident);
    let show = with_struct().map(|version| show_fields(event, version));
    let oldest = with_struct().map(|version| version.number).min().unwrap_or(*version);
    let shapes = (!redactions.is_empty()).then(|| {
        let idents = with_struct().map(|version| &version.ident);
        quote!(shapes: &[#(#krate::__private::shape_of::<#idents>),*],)
    });
    let redactions = redactions.iter().map(|redaction| match redaction {
        Redaction::Fields(names) => {
            let names = names.iter();
            quote!(#krate::event::Redaction::Fields(&[#(#names),*]))
        }
        Redaction::AllExcept(names) => {
            let names = names.iter();
            quote!(#krate::event::Redaction::AllExcept(&[#(#names),*]))
        }
    });
    let changes = edits::descriptor_fields(event);
    let defaults = redacted_defaults(event);
    let local = event.local.then(|| quote!(local: true,));
    let secrets = (!event.secrets.is_empty()).then(|| {
        let versions = event.secrets.iter().map(|names| quote!(&[#(#names),*]));
        quote!(secrets: &[#(#versions),*],)
    });
    let max_bytes = event.max_bytes.map(|bytes| quote!(max_bytes: #bytes,));
    let optional_assertions = omissible_types.iter().map(|ty| {
        quote! {
            const _: fn() = || {
                fn assert_optional<T: #krate::__private::OptionalField>() {}
                assert_optional::<#ty>();
            };
        }
    });
    quote! {
        #history
        #domain_event_impl
        #(#optional_assertions)*
        #krate::__private::describe_event! {
            {
                event_type: #event_type,
                formerly: &[#(#formerly),*],
                oldest_version: #oldest,
                latest_version: #version,
                compatible_version: <#ident as #krate::Payload>::COMPATIBLE_VERSION,
                rust_path: ::core::concat!(::core::module_path!(), "::", ::core::stringify!(#ident)),
                retired: #retired,
                #local
                #max_bytes
                redactions: &[#(#redactions),*],
                #secrets
                #defaults
                #shapes
                check: |raw| <#ident as #krate::Payload>::load(raw).map(::core::mem::drop),
            }
            schemas: &[#(#schemas),*],
            type_names: &[#(::core::any::type_name::<#structs>),*],
            show: &[#(#show),*],
            upcast: #upcast,
            #rewrite
            #changes
        }
    }
}

/// Generates the descriptor's `defaults`, from which an erasure chooses values, if any field is redacted.
fn redacted_defaults(event: &EventDefinition) -> Option<TokenStream> {
    let krate = &event.krate;
    let mut defaults = Vec::new();
    for Version { ident, shape, .. } in &event.versions {
        let fields = match shape {
            Shape::Latest => &event.fields,
            Shape::Fields(fields) => fields,
            Shape::Json => continue,
        };
        for PayloadField { name, .. } in fields.iter().filter(|field| field.is_redacted) {
            defaults.push(quote!(#krate::__private::FieldDefault::of::<#ident>(|event| &event.#name).json()));
        }
    }
    (!defaults.is_empty()).then(|| quote!(defaults: || ::std::vec::Vec::from([#(#defaults),*]),))
}

/// Generates a closure that decodes an event as `version` and formats its stored fields.
fn show_fields(event: &EventDefinition, Version { ident, shape, .. }: &Version) -> TokenStream {
    let krate = &event.krate;
    let fields = if let Shape::Fields(fields) = shape { fields } else { &event.fields };
    let stored = fields.iter().filter(|field| find_serde_key(&field.attributes, &["skip"]).is_none());
    let shown = stored.map(|PayloadField { name, .. }| {
        let text = name.unraw().to_string();
        quote!((#text, #krate::__private::Show::new(&_event.#name).show()))
    });
    quote!(|raw| <#ident as #krate::Payload>::load(raw).map(|_event| ::std::vec::Vec::from([#(#shown),*])))
}

/// Generates stub impls and types for an invalid event, to avoid follow-up errors where it is used.
pub(super) fn fallback(event: &EventDefinition) -> TokenStream {
    let EventDefinition { ident, generics, is_union, event_type, krate, .. } = event;
    let (impl_generics, ty_generics, where_clause) = generics.split_for_impl();
    let payload = quote! {
        #[automatically_derived]
        impl #impl_generics #krate::Payload for #ident #ty_generics #where_clause {
            const TYPE: &'static str = #event_type;
            // Version 0 disables the assertion in a newer event that references this one with `from`.
            const VERSION: u16 = 0;
            fn load(raw: &#krate::Envelope) -> ::core::result::Result<Self, #krate::event::DecodeError> {
                ::core::result::Result::Err(#krate::event::DecodeError::unknown_type(&raw.event_type))
            }
        }
    };
    // Skip generic events, because the bounds that their parameters would need are unknown.
    let is_concrete = generics.params.is_empty();
    let domain_event_impl = (is_concrete && !is_union).then(|| {
        quote! {
            #[automatically_derived]
            impl #krate::DomainEvent for #ident {}
        }
    });
    let history = is_concrete.then(|| history::fallback_structs(event));
    quote!(#payload #domain_event_impl #history)
}
