//! Inspection of the expression in `added(field = value)`.

use proc_macro2::{Delimiter, Group, Spacing, Span, TokenStream, TokenTree};
use quote::ToTokens as _;
use syn::{Expr, ExprLit, Ident, Lit, Member};

use crate::syntax::source_text;

/// A value that is written as JSON, where no field determines its type.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum AddedValue {
    Null,
    EmptyArray,
    EmptyObject,
    Serialized(Box<Expr>),
}

impl AddedValue {
    /// Returns `None` if the value depends on the type of the field, as `Default::default()` does.
    pub(super) fn new(value: &Expr) -> Option<Self> {
        match ungroup(value) {
            Expr::Path(_) if matches!(path_names(value).as_slice(), [name] if name == "None") => {
                return Some(Self::Null);
            }
            Expr::Macro(call) if call.mac.path.is_ident("vec") && call.mac.tokens.is_empty() => {
                return Some(Self::EmptyArray);
            }
            Expr::MethodCall(call) if call.method == "into" => {
                let is_text = matches!(ungroup(&call.receiver), Expr::Lit(ExprLit { lit: Lit::Str(_), .. }));
                return is_text.then(|| Self::Serialized(call.receiver.clone()));
            }
            Expr::Call(call) => {
                let names = path_names(&call.func);
                match (names.iter().map(String::as_str).collect::<Vec<_>>().as_slice(), call.args.first()) {
                    (["Some"], Some(inner)) => return Self::new(inner),
                    ([.., "Default", "default"], None) => return None,
                    ([.., "Vec" | "VecDeque" | "HashSet" | "BTreeSet" | "IndexSet", "new" | "default"], None) => {
                        return Some(Self::EmptyArray);
                    }
                    ([.., "HashMap" | "BTreeMap" | "IndexMap", "new" | "default"], None) => {
                        return Some(Self::EmptyObject);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Some(Self::Serialized(Box::new(value.clone())))
    }

    /// Returns whether the value is serialized from the current types, unlike an empty value or `json!(…)`.
    pub(super) fn has_current_layout(&self) -> bool {
        let Self::Serialized(value) = self else { return false };
        let Expr::Macro(call) = ungroup(value) else { return true };
        call.mac.path.segments.last().is_none_or(|name| name.ident != "json")
    }
}

/// Returns the segments of a path expression, or nothing for other expressions and `<T as Trait>::…`.
fn path_names(value: &Expr) -> Vec<String> {
    match ungroup(value) {
        Expr::Path(path) if path.qself.is_none() => {
            path.path.segments.iter().map(|segment| segment.ident.to_string()).collect()
        }
        _ => Vec::new(),
    }
}

fn ungroup(value: &Expr) -> &Expr {
    if let Expr::Group(group) = value { ungroup(&group.expr) } else { value }
}

/// Returns `x` if the value is exactly `old.x`.
pub(super) fn moved_field(value: &Expr) -> Option<&Ident> {
    let Expr::Field(access) = ungroup(value) else { return None };
    let Member::Named(name) = &access.member else { return None };
    (source_text(&access.base) == "old").then_some(name)
}

/// Returns `x` if the value is `old.x` or `old.x.clone()`.
pub(super) fn copied_field(value: &Expr) -> Option<&Ident> {
    match ungroup(value) {
        Expr::MethodCall(call) if call.method == "clone" => moved_field(&call.receiver),
        _ => moved_field(value),
    }
}

/// Returns whether the value calls a function that reads a clock, as `Utc::now().year()` does.
pub(super) fn reads_clock(value: TokenStream) -> bool {
    const CLOCKS: [&str; 5] = ["now", "now_utc", "now_local", "today", "elapsed"];
    let mut is_clock = false;
    value.into_iter().any(|token| {
        let is_call = matches!(&token, TokenTree::Group(group)
            if (is_clock && group.stream().is_empty()) || reads_clock(group.stream()));
        is_clock = matches!(&token, TokenTree::Ident(name) if CLOCKS.iter().any(|clock| name == clock));
        is_call
    })
}

/// Makes `old` and `cx` refer to the upcaster's arguments, even if a `macro_rules!` macro supplies the derive.
pub(super) fn bind_arguments(value: TokenStream) -> TokenStream {
    let bind = |token| match token {
        TokenTree::Ident(mut name) if name == "old" || name == "cx" => {
            name.set_span(name.span().resolved_at(Span::call_site()));
            TokenTree::Ident(name)
        }
        TokenTree::Group(group) => {
            let mut bound = Group::new(group.delimiter(), bind_arguments(group.stream()));
            bound.set_span(group.span());
            TokenTree::Group(bound)
        }
        other => other,
    };
    value.into_iter().map(bind).collect()
}

/// Returns the field that each use of `variable` reads, or `None` for a use of the whole variable.
pub(super) fn uses_of(variable: &str, value: &Expr) -> Vec<Option<Ident>> {
    let mut uses = Vec::new();
    // Scanning tokens also covers the arguments of macros.
    collect_uses(variable, value.to_token_stream(), &mut uses);
    uses
}

fn collect_uses(variable: &str, tokens: TokenStream, uses: &mut Vec<Option<Ident>>) {
    let is = |token: &TokenTree, symbol| matches!(token, TokenTree::Punct(punct) if punct.as_char() == symbol);
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    for index in 0..tokens.len() {
        let (before, rest) = tokens.split_at(index);
        let is_member = match before {
            // `::old` is a member, but `..old` is not.
            [.., TokenTree::Punct(first), second]
                if first.spacing() == Spacing::Joint && is(second, first.as_char()) =>
            {
                is(second, ':')
            }
            _ => before.last().is_some_and(|last| is(last, '.')),
        };
        match rest {
            [TokenTree::Group(group), ..] => collect_uses(variable, group.stream(), uses),
            [TokenTree::Ident(name), after @ ..] if name == variable && !is_member => match after {
                // A module, or a field in a struct literal.
                [colon, ..] if is(colon, ':') => {}
                // A method can read any field.
                [dot, _, TokenTree::Group(call), ..] if is(dot, '.') && call.delimiter() == Delimiter::Parenthesis => {
                    uses.push(None);
                }
                [dot, TokenTree::Ident(field), ..] if is(dot, '.') => uses.push(Some(field.clone())),
                _ => uses.push(None),
            },
            _ => {}
        }
    }
}
