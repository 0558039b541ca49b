//! Generates the structs of older versions, and the `Payload` and `UpcastFrom` impls of all versions.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::{Attribute, Ident, Path, spanned::Spanned as _};

use super::{
    super::{
        added_value::{moved_field, uses_of},
        check::EventDefinition,
        edit::Conversion,
        layout::may_be_transparent,
        model::{FieldOrigin, FieldSource, PayloadField, Shape, UpcastStep, Upcaster, Version},
        serde_attrs::remove_keys,
        versions::base_name,
    },
    edits, external,
};

pub(super) fn expand(event: &EventDefinition) -> TokenStream {
    let versions = &event.versions;
    let crate_paths = crate_paths(event);
    let structs = versions.iter().map(|version| version_items(event, version, &crate_paths));
    let upcast_impls =
        versions.iter().zip(versions.iter().skip(1)).map(|(old, new)| upcast_impl(event, Some(old), new));
    let first = versions.first().map(|first| upcast_impl(event, None, first));
    let imports = &crate_paths.imports;
    let alias = latest_alias(event);
    let used = mark_structs_used(event);
    quote!(#imports #(#structs)* #(#upcast_impls)* #first #alias #used)
}

/// References every version to suppress `dead_code`. An `#[allow]` would fail in crates that forbid the lint.
fn mark_structs_used(event: &EventDefinition) -> Option<TokenStream> {
    let older = event.versions.iter().filter(|version| !matches!(version.shape, Shape::Latest));
    let older = older.map(|version| &version.ident);
    // Referencing the latest version also marks its upcasters as used.
    let latest = alias_name(event).unwrap_or_else(|| event.ident.clone());
    (event.version > 1).then(|| {
        quote! {
            const _: ::core::marker::PhantomData<(#(#older,)* #latest,)> = ::core::marker::PhantomData;
        }
    })
}

/// Generates the older structs of an invalid event, to avoid follow-up errors in the user's upcasters.
pub(super) fn fallback_structs(event: &EventDefinition) -> TokenStream {
    let EventDefinition { vis, krate, versions, .. } = event;
    let structs = versions.iter().filter_map(|Version { ident: name, shape, .. }| {
        let item = match shape {
            Shape::Latest => return None,
            Shape::Fields(fields) => {
                let fields =
                    fields.iter().map(|PayloadField { visibility, name, ty, .. }| quote!(#visibility #name: #ty));
                quote!(#vis struct #name { #(#fields,)* })
            }
            Shape::Json => quote!(#vis struct #name(#krate::__private::Json);),
        };
        let debug = debug_impl(name);
        Some(quote!(#item #debug))
    });
    let alias = latest_alias(event);
    quote!(#(#structs)* #alias)
}

/// Generates the alias `NameV<N>` for the latest version, so that upcasters keep compiling when a version is added.
fn latest_alias(event: &EventDefinition) -> Option<TokenStream> {
    let EventDefinition { ident, vis, lint_allows, .. } = event;
    let alias = alias_name(event)?;
    Some(quote! {
        #[doc(hidden)]
        #(#lint_allows)*
        #vis type #alias = #ident;
    })
}

fn alias_name(EventDefinition { ident, version, .. }: &EventDefinition) -> Option<Ident> {
    let alias = format_ident!("{}V{version}", base_name(ident, *version), span = ident.span());
    (*version > 1 && alias != *ident).then_some(alias)
}

/// The paths of serde and schemars as strings, for their `crate = "…"` arguments.
struct CratePaths {
    serde: String,
    schemars: String,
    /// A `use` declaration, needed if the paths cannot be written as strings.
    imports: Option<TokenStream>,
}

fn crate_paths(event: &EventDefinition) -> CratePaths {
    let EventDefinition { ident, krate, versions, .. } = event;
    let has_structs = versions.iter().any(|version| matches!(version.shape, Shape::Fields(_)));
    // `$crate` resolves only as a token, not inside a string.
    if has_structs && krate.clone().into_iter().any(|token| token.to_string() == "$crate") {
        // Include the struct name to keep the aliases unique within a module.
        let name = |library: &str| format_ident!("__{library}_of_{}", ident, span = Span::call_site());
        let serde = name("serde");
        let schemars = name("schemars");
        let imports = quote!(use #krate::__private::{schemars as #schemars, serde as #serde};);
        return CratePaths { serde: serde.to_string(), schemars: schemars.to_string(), imports: Some(imports) };
    }
    let text = krate.to_string().replace(' ', "");
    CratePaths {
        serde: format!("{text}::__private::serde"),
        schemars: format!("{text}::__private::schemars"),
        imports: None,
    }
}

fn version_items(
    event: &EventDefinition,
    version: &Version,
    CratePaths { serde, schemars, .. }: &CratePaths,
) -> TokenStream {
    let EventDefinition { ident, event_type, vis, krate, attributes, lint_allows, .. } = event;
    let Version { number, ident: name, shape, .. } = version;
    let doc = format!("Version {number} of the `{event_type}` payload, generated from the changelog of [`{ident}`].");
    let item = match shape {
        Shape::Latest => return payload_impl(event, version),
        Shape::Fields(fields) => {
            // Document the fields, because `#[allow(missing_docs)]` would fail in crates that forbid the lint.
            let declarations = fields.iter().map(|PayloadField { attributes, visibility, name, ty, .. }| {
                let doc = format!("The `{name}` field of version {number}.");
                quote!(#[doc = #doc] #(#attributes)* #visibility #name: #ty)
            });
            let inherited = attributes.iter().filter_map(|attribute| inherited_attribute(attribute, fields));
            // Report name collisions at the `#[changed]` attribute that requires the struct.
            let item =
                quote_spanned!(Span::call_site().located_at(name.span())=> #vis struct #name { #(#declarations,)* });
            quote! {
                #[doc = #doc]
                #[allow(private_interfaces)]
                #(#lint_allows)*
                #[derive(#krate::__private::serde::Deserialize, #krate::__private::schemars::JsonSchema)]
                #[serde(crate = #serde)]
                #[schemars(crate = #schemars)]
                #(#inherited)*
                #item
            }
        }
        Shape::Json => quote! {
            #[doc = #doc]
            #[doc(hidden)]
            #(#lint_allows)*
            #vis struct #name(#krate::__private::Json);
        },
    };
    let debug = debug_impl(name);
    let payload = payload_impl(event, version);
    quote!(#item #debug #payload)
}

fn debug_impl(name: &Ident) -> TokenStream {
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

/// Returns the part of a container attribute that older versions inherit. The macro sets `crate` itself, and defaults,
/// examples and conversions are specific to the latest struct.
fn inherited_attribute(attribute: &Attribute, fields: &[PayloadField]) -> Option<Attribute> {
    const NOT_INHERITED: [&str; 7] = ["crate", "default", "example", "from", "try_from", "into", "remote"];
    let inherited = remove_keys(attribute, &NOT_INHERITED)?;
    if may_be_transparent(fields) { Some(inherited) } else { remove_keys(&inherited, &["transparent"]) }
}

fn payload_impl(event: &EventDefinition, version: &Version) -> TokenStream {
    let EventDefinition { event_type, krate, formerly, versions, .. } = event;
    let Version { number, ident, shape, step, .. } = version;
    let previous =
        versions.iter().find(|previous| previous.number == number.saturating_sub(1)).map(|previous| &previous.ident);
    let load = match (step, previous, shape) {
        (Some(UpcastStep::Handwritten(old, _)), _, _) => quote!(#krate::__private::parse_or_upcast::<Self, #old>(raw)),
        (_, Some(previous), Shape::Json) => {
            quote!(#krate::__private::json_or_upcast::<Self, #previous>(raw, Self))
        }
        (_, None, Shape::Json) => quote!(#krate::__private::json::<Self>(raw).map(Self)),
        (_, Some(previous), _) => quote!(#krate::__private::parse_or_upcast::<Self, #previous>(raw)),
        (_, None, _) => quote!(#krate::__private::parse(raw)),
    };
    let previous_type = match step {
        Some(UpcastStep::Handwritten(old, _)) => Some(quote!(#old)),
        _ => previous.map(|previous| quote!(#previous)),
    };
    let compatible = previous_type
        .filter(|_| event.compatible_versions.contains(number))
        .map(|old| quote!(const COMPATIBLE_VERSION: u16 = <#old as #krate::Payload>::COMPATIBLE_VERSION;));
    let edits = edits::payload_constants(event, version);
    let external_steps = external::steps_method(event, version);
    let retired = (event.retired && matches!(shape, Shape::Latest)).then(|| quote! { const RETIRED: bool = true; });
    let max_bytes = event.max_bytes.map(|bytes| quote!(const MAX_BYTES: ::core::primitive::usize = #bytes;));
    quote! {
        #[automatically_derived]
        impl #krate::Payload for #ident {
            const TYPE: &'static str = #event_type;
            const VERSION: u16 = #number;
            const FORMERLY: &'static [&'static str] = &[#(#formerly),*];
            #compatible
            #retired
            #max_bytes
            #edits
            #external_steps
            // Defers code generation to the crates that decode the event.
            #[inline]
            fn load(raw: &#krate::Envelope) -> ::core::result::Result<Self, #krate::event::DecodeError> {
                #load
            }
        }
    }
}

/// Returns a span with call-site hygiene that is located at `path`.
///
/// User functions are bound to a typed function pointer with this span, so that a wrong signature produces a single
/// error at the path.
fn span_at(path: &Path) -> Span {
    Span::call_site().located_at(path.span())
}

fn upcast_impl(event: &EventDefinition, old: Option<&Version>, new: &Version) -> TokenStream {
    let EventDefinition { krate, lint_allows, .. } = event;
    let name = &new.ident;
    let result = quote!(::core::result::Result<Self, #krate::BoxError>);
    let upcast = |old: TokenStream, body: TokenStream| {
        let marker = external::marker_impl(event, &old, new);
        quote! {
            #marker
            #[automatically_derived]
            #[allow(clippy::useless_conversion)]
            #(#lint_allows)*
            impl #krate::event::UpcastFrom<#old> for #name {
                #[inline]
                fn upcast_from(old: #old, cx: &#krate::EventContext) -> #result {
                    #body
                }
            }
        }
    };
    match (&new.step, old) {
        (Some(UpcastStep::Handwritten(old_type, with)), _) => {
            let assertion = assert_previous_version(event, old_type, new.number - 1);
            let upcast = with
                .as_ref()
                .map(|with| upcast(quote!(#old_type), call_upcaster(event, with, &quote!(#old_type), new)));
            quote!(#assertion #upcast)
        }
        (Some(UpcastStep::Function(with)), Some(previous @ Version { ident: old, .. })) => {
            let used = mark_fields_used(previous);
            let call = call_upcaster(event, with, &quote!(#old), new);
            upcast(quote!(#old), quote!(#used #call))
        }
        (Some(UpcastStep::Fields(sources)), Some(previous @ Version { ident: old, .. })) => {
            let used = mark_fields_used(previous);
            let fields = field_initializers(sources);
            upcast(quote!(#old), quote!(#used ::core::result::Result::Ok(Self { #(#fields,)* })))
        }
        (Some(UpcastStep::JsonFields(step)), Some(Version { ident: old, .. })) => {
            upcast(quote!(#old), edits::json_step(krate, step))
        }
        (Some(UpcastStep::Json(with)), Some(Version { ident: old, .. })) => {
            let (with, span) = upcaster_function(event, with, new);
            let binding = quote_spanned! {span=>
                let convert: fn(
                    #krate::__private::Json,
                    &#krate::EventContext,
                ) -> ::core::result::Result<#krate::__private::Json, _> = #with;
            };
            let converted = if matches!(new.shape, Shape::Json) {
                quote!(::core::result::Result::Ok(Self(convert(old.0, cx)?)))
            } else {
                quote!(#krate::__private::from_json(&convert(old.0, cx)?))
            };
            upcast(quote!(#old), quote!(#binding #converted))
        }
        _ => TokenStream::new(),
    }
}

/// Suppresses warnings about removed fields and unused upcaster arguments. See [`mark_structs_used`].
fn mark_fields_used(old: &Version) -> TokenStream {
    let fields = match &old.shape {
        Shape::Fields(fields) => fields.iter().map(|field| &field.name).collect(),
        Shape::Latest | Shape::Json => Vec::new(),
    };
    quote!(let _ = (cx, &old, #(&old.#fields,)*);)
}

/// Returns an expression that coerces to a function pointer, and the span at which to bind it.
fn upcaster_function(event: &EventDefinition, upcaster: &Upcaster, new: &Version) -> (TokenStream, Span) {
    match upcaster {
        Upcaster::Path(path) => (quote!(#path), span_at(path)),
        Upcaster::External => {
            let step = external::step(event, new);
            (quote!(|old, cx| #step.run(old, cx)), Span::call_site())
        }
    }
}

fn call_upcaster(event: &EventDefinition, with: &Upcaster, old: &TokenStream, new: &Version) -> TokenStream {
    let krate = &event.krate;
    let (with, span) = upcaster_function(event, with, new);
    let binding = quote_spanned! {span=>
        let convert: fn(#old, &#krate::EventContext) -> ::core::result::Result<Self, #krate::BoxError> = #with;
    };
    quote!(#binding convert(old, cx))
}

/// Relocates `ty` to `span`, so that a missing `From` impl is reported in the `retyped` clause.
fn respan(ty: &syn::Type, span: Span) -> TokenStream {
    let located = |token: proc_macro2::TokenTree| {
        let mut token = token;
        let relocated = token.span().located_at(span);
        token.set_span(relocated);
        token
    };
    ty.to_token_stream().into_iter().map(located).collect()
}

/// Generates the initializers, starting with the added values that read `old` before its fields are moved.
fn field_initializers(sources: &[FieldSource]) -> Vec<TokenStream> {
    let uses = |source: &FieldSource| match &source.origin {
        FieldOrigin::Default(value) => uses_of("old", value),
        FieldOrigin::Old(origin) => vec![Some(origin.0.clone())],
    };
    let is_shared = |name: &Ident| {
        sources.iter().flat_map(uses).filter(|used| used.as_ref().is_none_or(|used| used == name)).count() > 1
    };
    let (mut first, mut last) = (Vec::new(), Vec::new());
    for source @ FieldSource { field, origin, .. } in sources {
        match origin {
            FieldOrigin::Default(value) if moved_field(value).is_some_and(is_shared) => {
                first.insert(0, quote!(#field: ::core::clone::Clone::clone(&#value)));
            }
            FieldOrigin::Default(_) if !uses(source).is_empty() => first.push(field_initializer(source)),
            _ => last.push(field_initializer(source)),
        }
    }
    first.extend(last);
    first
}

fn field_initializer(FieldSource { field, ty, origin }: &FieldSource) -> TokenStream {
    match origin {
        FieldOrigin::Default(default) => quote!(#field: #default),
        FieldOrigin::Old(origin) => {
            let (old, old_type, conversion) = &**origin;
            let value = match conversion {
                Conversion::None => quote!(old.#old),
                Conversion::From(from) => {
                    let span = Span::call_site().located_at(from.span());
                    let ty = respan(ty, span);
                    quote_spanned!(span=> <#ty as ::core::convert::From<#from>>::from(old.#old))
                }
                Conversion::With(with) => {
                    let span = span_at(with);
                    quote_spanned!(span=> { let convert: fn(#old_type) -> #ty = #with; convert(old.#old) })
                }
                Conversion::TryWith(with) => {
                    let span = span_at(with);
                    quote_spanned! {span=> {
                        let convert: fn(#old_type) -> ::core::result::Result<#ty, _> = #with;
                        convert(old.#old)?
                    }}
                }
            };
            quote!(#field: #value)
        }
    }
}

/// Asserts at compile time that `from` names the previous version and is retired. Version 0 marks an invalid event
/// whose error has already been reported.
fn assert_previous_version(event: &EventDefinition, old_type: &Path, previous: u16) -> TokenStream {
    let EventDefinition { event_type, krate, .. } = event;
    let message = format!("`from` must name version {previous} of `{event_type}`");
    let not_retired = "`from` must name a `retired` event, because it defines the next version; to map a producer's \
                       event to your own type, put `#[event(from = TheirEvent)]` on a variant of an `EventSet`";
    let span = span_at(old_type);
    quote_spanned! {span=>
        const _: () = if <#old_type as #krate::Payload>::VERSION != 0 {
            ::core::assert!(<#old_type as #krate::Payload>::RETIRED, #not_retired);
            ::core::assert!(
                <#old_type as #krate::Payload>::VERSION == #previous
                    && #krate::__private::same_name(<#old_type as #krate::Payload>::TYPE, #event_type),
                #message
            );
        };
    }
}
