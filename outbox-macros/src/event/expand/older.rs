//! The structs of older versions, and the way from each to the next.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::{Attribute, Ident, Path, spanned::Spanned as _};

use super::super::{
    attributes::without,
    changed::Conversion,
    check::Event,
    json::may_be_transparent,
    versions::{Origin, Shape, Slot, Source, Step, Version, base_name},
};

/// Everything that the changelog makes beside the newest struct.
pub(super) fn older(event: &Event) -> TokenStream {
    let versions = &event.versions;
    let libraries = libraries(event);
    let structs = versions.iter().map(|version| declare(event, version, &libraries));
    let steps = versions.iter().zip(versions.iter().skip(1)).map(|(old, new)| step(event, Some(old), new));
    let first = versions.first().map(|first| step(event, None, first));
    let (named, alias, used) = (&libraries.named, alias(event), used(event));
    quote!(#named #(#structs)* #(#steps)* #first #alias #used)
}

/// Names all structs, since nobody else may do so: dead code cannot be allowed where the user forbids it.
fn used(event: &Event) -> Option<TokenStream> {
    let older = event.versions.iter().filter(|version| !matches!(version.shape, Shape::Newest));
    let older = older.map(|version| &version.ident);
    // With the newest its conversions are used, which read the others.
    let newest = alias_name(event).unwrap_or_else(|| event.ident.clone());
    (event.version > 1).then(|| {
        quote! {
            const _: ::core::marker::PhantomData<(#(#older,)* #newest,)> = ::core::marker::PhantomData;
        }
    })
}

/// The shapes alone, of an event that is wrong: functions that convert them give no errors of their own.
pub(super) fn shapes(event: &Event) -> TokenStream {
    let Event { vis, krate, versions, .. } = event;
    let structs = versions.iter().filter_map(|Version { ident: name, shape, .. }| {
        let item = match shape {
            Shape::Newest => return None,
            Shape::Fields(slots) => {
                let fields = slots.iter().map(|Slot { visibility, name, ty, .. }| quote!(#visibility #name: #ty));
                quote!(#vis struct #name { #(#fields,)* })
            }
            Shape::Json => quote!(#vis struct #name(#krate::__private::Json);),
        };
        let debug = debug(name);
        Some(quote!(#item #debug))
    });
    let alias = alias(event);
    quote!(#(#structs)* #alias)
}

/// While it is the newest, the name that it will bear afterwards; so a function that converts need not change.
fn alias(event: &Event) -> Option<TokenStream> {
    let Event { ident, vis, allowed, .. } = event;
    let alias = alias_name(event)?;
    Some(quote! {
        #[doc(hidden)]
        #(#allowed)*
        #vis type #alias = #ident;
    })
}

fn alias_name(Event { ident, version, .. }: &Event) -> Option<Ident> {
    let alias = format_ident!("{}V{version}", base_name(ident, *version), span = ident.span());
    (*version > 1 && alias != *ident).then_some(alias)
}

/// Where serde and schemars are. Their attributes take it as text.
struct Libraries {
    serde: String,
    schemars: String,
    /// What gives them names, if their paths cannot be written as text.
    named: Option<TokenStream>,
}

fn libraries(event: &Event) -> Libraries {
    let Event { ident, krate, versions, .. } = event;
    let has_structs = versions.iter().any(|version| matches!(version.shape, Shape::Fields(_)));
    // It means the crate of a macro as a token only, not in a text.
    if has_structs && krate.clone().into_iter().any(|token| token.to_string() == "$crate") {
        // With the name of the struct, so that each event of a module has its own.
        let name = |library: &str| format_ident!("__{library}_of_{}", ident, span = Span::call_site());
        let (serde, schemars) = (name("serde"), name("schemars"));
        let named = quote!(use #krate::__private::{schemars as #schemars, serde as #serde};);
        return Libraries { serde: serde.to_string(), schemars: schemars.to_string(), named: Some(named) };
    }
    let text = krate.to_string().replace(' ', "");
    Libraries {
        serde: format!("{text}::__private::serde"),
        schemars: format!("{text}::__private::schemars"),
        named: None,
    }
}

fn declare(event: &Event, version: &Version, Libraries { serde, schemars, .. }: &Libraries) -> TokenStream {
    let Event { ident, ty, vis, krate, attributes, allowed, .. } = event;
    let Version { number, ident: name, shape, .. } = version;
    let doc = format!("Payload of `{ty}` at version {number}, generated from the changelog of [`{ident}`].");
    let item = match shape {
        Shape::Newest => return payload(event, version),
        Shape::Fields(slots) => {
            // Documented, since `missing_docs` cannot be allowed where the user forbids it.
            let fields = slots.iter().map(|Slot { attributes, visibility, name, ty, .. }| {
                let doc = format!("`{name}`, as it was in version {number}.");
                quote!(#[doc = #doc] #(#attributes)* #visibility #name: #ty)
            });
            let kept = attributes.iter().filter_map(|attribute| kept(attribute, slots));
            // A name that the user's own code has too is reported at the line that needs it, not at the derive.
            let item = quote_spanned!(Span::call_site().located_at(name.span())=> #vis struct #name { #(#fields,)* });
            quote! {
                #[doc = #doc]
                #[allow(private_interfaces)]
                #(#allowed)*
                #[derive(#krate::__private::serde::Deserialize, #krate::__private::schemars::JsonSchema)]
                #[serde(crate = #serde)]
                #[schemars(crate = #schemars)]
                #(#kept)*
                #item
            }
        }
        Shape::Json => quote! {
            #[doc = #doc]
            #[doc(hidden)]
            #(#allowed)*
            #vis struct #name(#krate::__private::Json);
        },
    };
    let (debug, payload) = (debug(name), payload(event, version));
    quote!(#item #debug #payload)
}

fn debug(name: &Ident) -> TokenStream {
    let text = name.to_string();
    quote! {
        #[automatically_derived]
        impl ::core::fmt::Debug for #name {
            fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
                f.debug_struct(#text).finish_non_exhaustive()
            }
        }
    }
}

/// What of a `#[serde(…)]` on the struct holds for the older ones too: the path of the crate is ours, and a default of the
/// whole struct, an example, or a conversion, is that of the newest.
fn kept(attribute: &Attribute, slots: &[Slot]) -> Option<Attribute> {
    const NOT: [&str; 7] = ["crate", "default", "example", "from", "try_from", "into", "remote"];
    let kept = without(attribute, &NOT)?;
    if may_be_transparent(slots) { Some(kept) } else { without(&kept, &["transparent"]) }
}

fn payload(event: &Event, version: &Version) -> TokenStream {
    let Event { ty, krate, formerly, versions, .. } = event;
    let Version { number, ident, shape, step } = version;
    let before = versions.iter().find(|before| before.number == number.saturating_sub(1)).map(|before| &before.ident);
    let load = match (step, before, shape) {
        (Some(Step::Given(old, _)), _, _) => quote!(#krate::__private::parse_or_upcast::<Self, #old>(raw)),
        (_, Some(before), Shape::Json) => {
            quote!(#krate::__private::json_or_upcast::<Self, #before>(raw, Self))
        }
        (_, None, Shape::Json) => quote!(#krate::__private::json::<Self>(raw).map(Self)),
        (_, Some(before), _) => quote!(#krate::__private::parse_or_upcast::<Self, #before>(raw)),
        (_, None, _) => quote!(#krate::__private::parse(raw)),
    };
    quote! {
        #[automatically_derived]
        impl #krate::Payload for #ident {
            const TYPE: &'static str = #ty;
            const VERSION: u16 = #number;
            const FORMERLY: &'static [&'static str] = &[#(#formerly),*];
            // Compiled where it is used, not with every crate that declares events.
            #[inline]
            fn load(raw: &#krate::RawEvent) -> ::core::result::Result<Self, #krate::DecodeError> {
                #load
            }
        }
    }
}

/// A function is bound to a typed pointer and not called at once: a wrong signature is one error, and it is at the path.
fn at(path: &Path) -> Span {
    Span::call_site().located_at(path.span())
}

fn step(event: &Event, old: Option<&Version>, new: &Version) -> TokenStream {
    let Event { krate, allowed, .. } = event;
    let name = &new.ident;
    let result = quote!(::core::result::Result<Self, #krate::BoxError>);
    let upcast = |old: TokenStream, body: TokenStream| {
        quote! {
            #[automatically_derived]
            #[allow(clippy::useless_conversion)]
            #(#allowed)*
            impl #krate::UpcastFrom<#old> for #name {
                #[inline]
                fn upcast_from(old: #old, cx: &#krate::EventContext) -> #result {
                    #body
                }
            }
        }
    };
    match (&new.step, old) {
        (Some(Step::Given(given, with)), _) => {
            let agrees = agrees(event, given, new.number - 1);
            let upcast = with.as_ref().map(|with| upcast(quote!(#given), call(with, &quote!(#given), krate)));
            quote!(#agrees #upcast)
        }
        (Some(Step::Whole(with)), Some(before @ Version { ident: old, .. })) => {
            let (read, call) = (read(before), call(with, &quote!(#old), krate));
            upcast(quote!(#old), quote!(#read #call))
        }
        (Some(Step::Fields(sources)), Some(before @ Version { ident: old, .. })) => {
            let (read, fields) = (read(before), sources.iter().map(source));
            upcast(quote!(#old), quote!(#read ::core::result::Result::Ok(Self { #(#fields,)* })))
        }
        (Some(Step::Json(with)), Some(Version { ident: old, .. })) => {
            let at = at(with);
            let bound = quote_spanned! {at=>
                let convert: fn(
                    #krate::__private::Json,
                    &#krate::EventContext,
                ) -> ::core::result::Result<#krate::__private::Json, _> = #with;
            };
            let made = if matches!(new.shape, Shape::Json) {
                quote!(::core::result::Result::Ok(Self(convert(old.0, cx)?)))
            } else {
                quote!(#krate::__private::from_json(&convert(old.0, cx)?))
            };
            upcast(quote!(#old), quote!(#bound #made))
        }
        _ => TokenStream::new(),
    }
}

/// A field that was removed is read by nobody, and a conversion may need neither the payload nor its context. See [`used`].
fn read(old: &Version) -> TokenStream {
    let fields = match &old.shape {
        Shape::Fields(slots) => slots.iter().map(|slot| &slot.name).collect(),
        Shape::Newest | Shape::Json => Vec::new(),
    };
    quote!(let _ = (cx, &old, #(&old.#fields,)*);)
}

fn call(with: &Path, old: &TokenStream, krate: &TokenStream) -> TokenStream {
    let at = at(with);
    let bound = quote_spanned! {at=>
        let convert: fn(#old, &#krate::EventContext) -> ::core::result::Result<Self, #krate::BoxError> = #with;
    };
    quote!(#bound convert(old, cx))
}

/// The compiler points to where a type stands, which shall be where the old one does.
fn respanned(ty: &syn::Type, span: Span) -> TokenStream {
    let located = |token: proc_macro2::TokenTree| {
        let mut token = token;
        let at = token.span().located_at(span);
        token.set_span(at);
        token
    };
    ty.to_token_stream().into_iter().map(located).collect()
}

fn source(Source { field, ty, of }: &Source) -> TokenStream {
    match of {
        Origin::Default(default) => quote!(#field: #default),
        Origin::Old(of) => {
            let (old, was, conversion) = &**of;
            let value = match conversion {
                Conversion::None => quote!(old.#old),
                Conversion::From(from) => {
                    let span = Span::call_site().located_at(from.span());
                    let ty = respanned(ty, span);
                    quote_spanned!(span=> <#ty as ::core::convert::From<#from>>::from(old.#old))
                }
                Conversion::With(with) => {
                    let span = at(with);
                    quote_spanned!(span=> { let convert: fn(#was) -> #ty = #with; convert(old.#old) })
                }
                Conversion::TryWith(with) => {
                    let span = at(with);
                    quote_spanned! {span=> {
                        let convert: fn(#was) -> ::core::result::Result<#ty, _> = #with;
                        convert(old.#old)?
                    }}
                }
            };
            quote!(#field: #value)
        }
    }
}

/// The struct behind `from` is the version before. One that is wrong itself has version 0, and was reported.
fn agrees(event: &Event, given: &Path, before: u16) -> TokenStream {
    let Event { ty, krate, .. } = event;
    let message = format!("`from` must name version {before} of `{ty}`");
    let span = at(given);
    quote_spanned! {span=>
        const _: () = ::core::assert!(
            <#given as #krate::Payload>::VERSION == 0
                || <#given as #krate::Payload>::VERSION == #before
                    && #krate::__private::same_name(<#given as #krate::Payload>::TYPE, #ty),
            #message
        );
    }
}
