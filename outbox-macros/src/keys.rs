//! The grammar shared by all attributes: comma-separated `key`, `key = value` and `key(list)` arguments.
//!
//! The parser records an invalid argument and resumes at the next comma. A misspelled key is reported and then treated
//! as its closest match, so that it is not also reported as missing.

use proc_macro2::{Span, TokenStream, TokenTree};
use syn::{Ident, Lit, LitInt, LitStr, Path, Token, ext::IdentExt as _, parse::ParseStream};

use crate::diagnostics::Diagnostics;

/// A recognized key. Its methods parse the value and include `example` in their error messages.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) span: Span,
}

impl Key {
    /// Consumes `=` and checks that a value follows.
    pub(crate) fn expect_equals(&self, input: ParseStream<'_>, example: &str) -> syn::Result<()> {
        if input.peek(Token![=]) {
            input.parse::<Token![=]>()?;
            if !input.is_empty() && !input.peek(Token![,]) {
                return Ok(());
            }
        }
        Err(syn::Error::new(self.span, format!("`{}` requires a value, as in `{example}`", self.name)))
    }

    /// Parses `= "string"`.
    pub(crate) fn string(&self, input: ParseStream<'_>, example: &str) -> syn::Result<LitStr> {
        self.expect_equals(input, example)?;
        if input.peek(LitStr) {
            return input.parse();
        }
        Err(input.error(format!("`{}` must be a string, as in `{example}`", self.name)))
    }

    /// Parses `= 123`.
    pub(crate) fn integer(&self, input: ParseStream<'_>, example: &str) -> syn::Result<LitInt> {
        self.expect_equals(input, example)?;
        let invalid = |span| syn::Error::new(span, format!("`{}` must be an integer, as in `{example}`", self.name));
        match input.parse() {
            Ok(Lit::Int(number)) => Ok(number),
            Ok(other) => Err(invalid(other.span())),
            Err(error) => Err(invalid(error.span())),
        }
    }

    /// Parses `= ident`.
    pub(crate) fn ident(&self, input: ParseStream<'_>, example: &str) -> syn::Result<Ident> {
        self.expect_equals(input, example)?;
        reject_string(input, example)?;
        let name: Ident = input.parse().map_err(|error| {
            syn::Error::new(error.span(), format!("`{}` must be an identifier, as in `{example}`", self.name))
        })?;
        if input.peek(Token![::]) {
            return Err(input.error(format!("`{}` must be an identifier without a path, as in `{example}`", self.name)));
        }
        Ok(name)
    }

    /// Parses `= path`.
    pub(crate) fn path(&self, input: ParseStream<'_>, example: &str) -> syn::Result<Path> {
        self.expect_equals(input, example)?;
        reject_string(input, example)?;
        path(input, &format!("`{}` must be a path, as in `{example}`", self.name))
    }

    pub(crate) fn ty(&self, input: ParseStream<'_>, example: &str) -> syn::Result<syn::Type> {
        self.expect_equals(input, example)?;
        reject_string(input, example)?;
        input.parse()
    }

    /// Checks that the key has no value.
    pub(crate) fn flag(&self, input: ParseStream<'_>) -> syn::Result<()> {
        if input.peek(Token![=]) || input.peek(syn::token::Paren) {
            return Err(input.error(format!("`{}` does not take a value", self.name)));
        }
        Ok(())
    }

    /// Parses `(…)`, passing the contents to `inner`.
    pub(crate) fn list<T>(
        &self,
        input: ParseStream<'_>,
        example: &str,
        inner: impl FnOnce(ParseStream<'_>) -> syn::Result<T>,
    ) -> syn::Result<T> {
        if !input.peek(syn::token::Paren) {
            return Err(syn::Error::new(self.span, format!("`{}` must be a list, as in `{example}`", self.name)));
        }
        parenthesized(input, inner)
    }
}

/// Parses `(…)` with `inner`. On failure, consumes the remaining tokens so that syn does not report them too.
pub(crate) fn parenthesized<T>(
    input: ParseStream<'_>,
    inner: impl FnOnce(ParseStream<'_>) -> syn::Result<T>,
) -> syn::Result<T> {
    let content;
    syn::parenthesized!(content in input);
    let result = inner(&content);
    if result.is_err() {
        content.parse::<TokenStream>()?;
    }
    result
}

/// Parses a path, failing with `message` if the input does not start with one.
pub(crate) fn path(input: ParseStream<'_>, message: &str) -> syn::Result<Path> {
    if !input.peek(Ident::peek_any) && !input.peek(Token![::]) {
        return Err(input.error(message));
    }
    input.parse()
}

fn reject_string(input: ParseStream<'_>, example: &str) -> syn::Result<()> {
    if input.peek(LitStr) {
        return Err(input.error(format!("unexpected string literal; remove the quotes, as in `{example}`")));
    }
    Ok(())
}

/// Parses all arguments, calling `value` after each key. Returns the keys present, including those with invalid values.
pub(crate) fn each_key(
    input: ParseStream<'_>,
    valid: &[&'static str],
    errors: &Diagnostics,
    value: impl FnMut(&Key, ParseStream<'_>) -> syn::Result<()>,
) -> syn::Result<Vec<&'static str>> {
    each_key_with_hints(input, valid, &[], errors, value)
}

/// Parses like [`each_key`]. `hints` pairs likely but invalid keys with the advice to report for them.
pub(crate) fn each_key_with_hints(
    input: ParseStream<'_>,
    valid: &[&'static str],
    hints: &[(&str, &str)],
    errors: &Diagnostics,
    mut value: impl FnMut(&Key, ParseStream<'_>) -> syn::Result<()>,
) -> syn::Result<Vec<&'static str>> {
    let mut seen_keys = Vec::new();
    each_item(input, errors, |input| {
        let Some(key) = parse_key(input, valid, hints, errors) else { return skip_to_comma(input) };
        seen_keys.push(key.name);
        value(&key, input)
    })?;
    Ok(seen_keys)
}

/// Parses a comma-separated list, reporting and skipping invalid items.
pub(crate) fn each_item(
    input: ParseStream<'_>,
    errors: &Diagnostics,
    mut item: impl FnMut(ParseStream<'_>) -> syn::Result<()>,
) -> syn::Result<()> {
    while !input.is_empty() {
        match item(input) {
            Ok(()) if input.is_empty() || input.peek(Token![,]) => {}
            Ok(()) => {
                errors.push(input.error("expected `,`"));
                // Assume that the comma was forgotten and the next item starts here.
                if input.peek(Ident::peek_any) {
                    continue;
                }
            }
            Err(error) => errors.push(error),
        }
        skip_to_comma(input)?;
        if input.peek(Token![,]) {
            input.parse::<Token![,]>()?;
        }
    }
    Ok(())
}

/// Parses a list like [`each_item`] and appends the valid items to `items`.
pub(crate) fn collect_items<T>(
    input: ParseStream<'_>,
    errors: &Diagnostics,
    item: impl Fn(ParseStream<'_>) -> syn::Result<T>,
    items: &mut Vec<T>,
) -> syn::Result<()> {
    each_item(input, errors, |input| {
        items.push(item(input)?);
        Ok(())
    })
}

pub(crate) fn field_name(input: ParseStream<'_>, example: &str) -> syn::Result<Ident> {
    input.parse().map_err(|error| syn::Error::new(error.span(), format!("expected a field name, as in `{example}`")))
}

fn parse_key(
    input: ParseStream<'_>,
    valid: &[&'static str],
    hints: &[(&str, &str)],
    errors: &Diagnostics,
) -> Option<Key> {
    let Ok(ident) = input.call(Ident::parse_any) else {
        errors.push(input.error(format!("expected {}", one_of(valid))));
        return None;
    };
    let text = ident.unraw().to_string();
    let span = ident.span();
    if let Some(name) = valid.iter().find(|name| **name == text) {
        return Some(Key { name, span });
    }
    if let Some((_, hint)) = hints.iter().find(|(name, _)| *name == text) {
        errors.push_at(span, format!("unknown key `{text}`: {hint}"));
        return None;
    }
    errors.push_at(span, format!("unknown key `{text}`: {}", suggest(&text, valid)));
    closest_match(&text, valid).map(|name| Key { name, span })
}

/// Formats a hint with the closest match for `text`, if any, and all valid names.
pub(crate) fn suggest(text: &str, valid: &[&str]) -> String {
    let hint = closest_match(text, valid).map(|name| format!("did you mean `{name}`? ")).unwrap_or_default();
    format!("{hint}expected {}", one_of(valid))
}

fn skip_to_comma(input: ParseStream<'_>) -> syn::Result<()> {
    while !input.is_empty() && !input.peek(Token![,]) {
        input.parse::<TokenTree>()?;
    }
    Ok(())
}

/// The value of a key that may appear at most once.
#[derive(Debug)]
pub(crate) struct SingleValue<T>(Option<T>);

impl<T> Default for SingleValue<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> SingleValue<T> {
    /// Stores the value, or reports a duplicate key and keeps the first value.
    pub(crate) fn set(&mut self, key: &Key, value: T, errors: &Diagnostics) {
        if self.0.is_some() {
            errors.push_at(key.span, format!("duplicate key `{}`", key.name));
        } else {
            self.0 = Some(value);
        }
    }

    pub(crate) fn into_inner(self) -> Option<T> {
        self.0
    }
}

/// Formats names as "`a`, `b` or `c`".
pub(crate) fn one_of(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [only] => format!("`{only}`"),
        [first @ .., last] => {
            let first: Vec<_> = first.iter().map(|name| format!("`{name}`")).collect();
            format!("{} or `{last}`", first.join(", "))
        }
    }
}

/// Returns the closest name if its edit distance is at most 2 and at most half the name's length.
pub(crate) fn closest_match<'n>(text: &str, names: &[&'n str]) -> Option<&'n str> {
    let scored = names.iter().map(|name| (strsim::levenshtein(text, name), *name));
    let (distance, name) = scored.min_by_key(|(distance, _)| *distance)?;
    (distance <= 2 && distance * 2 <= name.len()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_closest_key() {
        let valid = ["root", "name", "events", "reads", "version", "formerly", "children", "crate"];
        for (typo, expected) in
            [("rot", "root"), ("nmae", "name"), ("event", "events"), ("read", "reads"), ("formely", "formerly")]
        {
            assert_eq!(closest_match(typo, &valid), Some(expected), "{typo}");
        }
        assert_eq!(closest_match("table", &valid), None);
        assert_eq!(closest_match("", &valid), None);
    }

    #[test]
    fn formats_alternatives() {
        assert_eq!(one_of(&[]), "");
        assert_eq!(one_of(&["a"]), "`a`");
        assert_eq!(one_of(&["a", "b", "c"]), "`a`, `b` or `c`");
    }
}
