//! Code generation for event sets.

use proc_macro2::{Delimiter, Group, Span, TokenStream};
use quote::{ToTokens as _, quote, quote_spanned};
use syn::spanned::Spanned as _;

use super::model::{EventSet, EventVariant, Split};
use crate::syntax::source_text;

pub(crate) fn impls(set: &EventSet) -> TokenStream {
    let EventSet { ident, generics, entries, splits, krate } = set;
    let (impl_generics, ty_generics, where_clause) = generics.split_for_impl();
    let decode_arms = entries.iter().map(|EventVariant { variant, ty, view }| {
        let load = view.as_ref().map_or_else(
            || quote!(<#ty as #krate::Payload>::load),
            |view| quote!(#krate::__private::load_view::<#ty, #view>),
        );
        quote! {
            if #krate::__private::has_type(raw, <#ty as #krate::Payload>::TYPE, <#ty as #krate::Payload>::FORMERLY) {
                return #load(raw).map(|event| ::std::vec::Vec::from([Self::#variant(event)]));
            }
        }
    });
    let has_split = (!splits.is_empty()).then(|| quote! { const __HAS_SPLIT: ::core::primitive::bool = true; });
    let splits = splits.iter().map(|split| split_arm(split, krate));
    let required_upcasters = required_upcasters(set);
    let event_types = event_types(set);
    let assertions = assert_distinct_types(set);
    let registration = generics.params.is_empty().then(|| {
        quote! {
            #krate::__private::inventory::submit! {
                #krate::__private::EventSetDescriptor {
                    check: |raw| <#ident as #krate::EventSet>::decode(raw).map(::core::mem::drop),
                }
            }
        }
    });
    // Several variants may contain the same view, so views get no `From` impl.
    let from_impls = entries.iter().filter(|entry| entry.view.is_none()).map(|EventVariant { variant, ty, .. }| {
        quote! {
            #[automatically_derived]
            impl #impl_generics ::core::convert::From<#ty> for #ident #ty_generics #where_clause {
                fn from(event: #ty) -> Self {
                    Self::#variant(event)
                }
            }
        }
    });
    quote! {
        #[automatically_derived]
        impl #impl_generics #krate::EventSet for #ident #ty_generics #where_clause {
            #has_split
            #required_upcasters
            #event_types
            #[inline]
            fn decode(
                raw: &#krate::Envelope,
            ) -> ::core::result::Result<::std::vec::Vec<Self>, #krate::event::DecodeError> {
                #(#decode_arms)*
                #(#splits)*
                ::core::result::Result::Err(#krate::event::DecodeError::unknown_type(&raw.event_type))
            }
        }
        #(#from_impls)*
        #assertions
        #registration
    }
}

fn required_upcasters(EventSet { entries, splits, krate, .. }: &EventSet) -> Option<TokenStream> {
    let events = entries.iter().map(|entry| &entry.ty);
    let split_events = splits.iter().map(|split| &split.old);
    (!entries.is_empty() || !splits.is_empty()).then(|| {
        quote! {
            fn required_upcasters(steps: &mut ::std::vec::Vec<#krate::__private::ExternalStep>) {
                #(<#events as #krate::Payload>::external_steps(steps);)*
                #(<#split_events as #krate::Payload>::external_steps(steps);)*
            }
        }
    })
}

fn event_types(EventSet { entries, splits, krate, .. }: &EventSet) -> Option<TokenStream> {
    let events = entries.iter().map(|entry| entry.ty.to_token_stream());
    let events: Vec<_> = events.chain(splits.iter().map(|split| split.old.to_token_stream())).collect();
    (!events.is_empty()).then(|| {
        quote! {
            // Only tests call this, and an unused inline function generates no code.
            #[inline]
            fn __type_names() -> ::std::vec::Vec<&'static ::core::primitive::str> {
                ::std::vec::Vec::from([#(::core::any::type_name::<#events>()),*])
            }
            fn event_types(types: &mut ::std::vec::Vec<&'static ::core::primitive::str>) {
                #(
                    types.push(<#events as #krate::Payload>::TYPE);
                    types.extend_from_slice(<#events as #krate::Payload>::FORMERLY);
                )*
            }
        }
    })
}

/// Asserts that no two events share a type name. The macro cannot see the names, so it uses const assertions.
fn assert_distinct_types(set: &EventSet) -> TokenStream {
    let EventSet { generics, entries, splits, krate, .. } = set;
    if !generics.params.is_empty() {
        return TokenStream::new();
    }
    let entries = entries.iter().map(|entry| entry.ty.to_token_stream());
    let paths: Vec<_> = entries.chain(splits.iter().map(|split| split.old.to_token_stream())).collect();
    let mut assertions = TokenStream::new();
    for (index, second) in paths.iter().enumerate().skip(1) {
        let asserts = paths.iter().take(index).map(|first| assert_distinct_pair(first, second, krate));
        // One constant per event gives at most one error per event.
        assertions.extend(quote!(const _: () = { #(#asserts)* };));
    }
    assertions
}

fn assert_distinct_pair(first: &TokenStream, second: &TokenStream, krate: &TokenStream) -> TokenStream {
    let message = format!(
        "`{}` and `{}` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep \
         the name only on the event that was stored under it",
        source_text(first),
        source_text(second),
    );
    let mut condition = Group::new(
        Delimiter::Parenthesis,
        quote! {
            !#krate::__private::names_overlap(
                <#first as #krate::Payload>::TYPE,
                <#first as #krate::Payload>::FORMERLY,
                <#second as #krate::Payload>::TYPE,
                <#second as #krate::Payload>::FORMERLY
            ),
            #message
        },
    );
    // Make the assertion span the whole path, so that the compiler reports it there.
    let spans = || second.clone().into_iter().map(|token| Span::call_site().located_at(token.span()));
    let start = spans().next().unwrap_or_else(Span::call_site);
    condition.set_span(spans().last().unwrap_or_else(Span::call_site));
    quote_spanned!(start=> ::core::assert! #condition;)
}

fn split_arm(Split { old, with }: &Split, krate: &TokenStream) -> TokenStream {
    // Bind to a typed function pointer, so that a wrong signature produces a single error at the path.
    let span = proc_macro2::Span::call_site().located_at(with.span());
    let binding = quote_spanned! {span=>
        let split: fn(
            #old,
            &#krate::EventContext,
        ) -> ::core::result::Result<::std::vec::Vec<Self>, #krate::BoxError> = #with;
    };
    quote! {
        if #krate::__private::has_type(raw, <#old as #krate::Payload>::TYPE, <#old as #krate::Payload>::FORMERLY) {
            #binding
            return split(<#old as #krate::Payload>::load(raw)?, &raw.context).map_err(|source| {
                #krate::event::DecodeError::upcast(<#old as #krate::Payload>::TYPE, raw.schema_version, source)
            });
        }
    }
}
