//! The `#[upcaster]` attribute. The compiler checks the versions, through the traits that `external` steps implement.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens as _, quote, quote_spanned};
use syn::{
    Ident, ItemFn, LitInt, Path, Signature,
    parse::{ParseStream, Parser as _},
};

use crate::{
    diagnostics::Diagnostics,
    keys::{self, SingleValue},
};

const KEYS: [&str; 3] = ["event", "from", "crate"];

struct Args {
    /// The event and input version of an upcaster that works on JSON.
    json: Option<(Path, u16)>,
    krate: Option<Path>,
}

pub(crate) fn attribute(args: TokenStream, item: &TokenStream) -> TokenStream {
    let errors = Diagnostics::new();
    let args = errors.ok_or_push((|input: ParseStream<'_>| parse(input, &errors)).parse2(args));
    let function = syn::parse2::<ItemFn>(item.clone()).ok();
    match &function {
        Some(function) => check(&function.sig, &errors),
        None => errors.push_at(Span::call_site(), "`#[upcaster]` must be applied to a function"),
    }
    let generated = errors.into_compile_errors().or_else(|| Some(expand(args?, &function?.sig.ident)));
    quote!(#item #generated)
}

fn parse(input: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Args> {
    let mut event = SingleValue::default();
    let mut from = SingleValue::default();
    let mut krate = SingleValue::default();
    let seen_keys = keys::each_key(input, &KEYS, errors, |key, input| {
        match key.name {
            "event" => event.set(key, key.path(input, "event = OrderPlaced")?, errors),
            "from" => from.set(key, input_version(&key.integer(input, "from = 1")?)?, errors),
            _ => krate.set(key, key.path(input, "crate = path::to::outbox_runtime")?, errors),
        }
        Ok(())
    })?;
    if seen_keys.contains(&"event") != seen_keys.contains(&"from") {
        errors.push_at(
            Span::call_site(),
            "a JSON upcaster requires both `event` and `from`, as in `#[upcaster(event = OrderPlaced, from = 1)]`; a \
             typed upcaster takes neither",
        );
    }
    Ok(Args { json: event.into_inner().zip(from.into_inner()), krate: krate.into_inner() })
}

fn input_version(literal: &LitInt) -> syn::Result<u16> {
    let version = literal.base10_parse::<u16>().ok().filter(|version| (1..u16::MAX).contains(version));
    version.ok_or_else(|| syn::Error::new(literal.span(), "`from` must be an integer from 1 to 65534"))
}

fn check(signature: &Signature, errors: &Diagnostics) {
    if let Some(keyword) = &signature.asyncness {
        errors.push_spanned(keyword, "an upcaster cannot be `async`, because decoding is synchronous");
    }
    if signature.generics.type_params().next().is_some() || signature.generics.const_params().next().is_some() {
        errors.push_spanned(&signature.generics, "an upcaster cannot be generic");
    }
    if signature.inputs.len() != 2 || signature.receiver().is_some() {
        errors.push_spanned(
            &signature.ident,
            "an upcaster must be a free function with the signature `fn(Old, &EventContext) -> Result<New, E>`",
        );
    }
}

fn expand(Args { json, krate }: Args, function: &Ident) -> TokenStream {
    // Report a wrong signature or an unknown step at the function's name.
    let span = Span::call_site().located_at(function.span());
    let krate = krate.map_or_else(|| quote_spanned!(span=> ::outbox_runtime), |path| path.to_token_stream());
    let upcaster = if let Some((event, from)) = json {
        quote_spanned!(span=> #krate::__private::Upcaster::json::<#event, #from, _>(#function))
    } else {
        quote_spanned!(span=> #krate::__private::Upcaster::typed(#function))
    };
    quote! {
        #krate::__private::inventory::submit! { #krate::__private::UpcasterDescriptor(|| #upcaster) }
    }
}
