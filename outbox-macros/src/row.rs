//! Reads each field from the column of its name. `#[row(…)]` on a field accepts:
//!
//! - `"column"`: the name of the column.
//! - `default`: reads null as the type's default value.
//! - `with = function`: computes the field from the whole row.
//! - `try_with = function`: the same, for a function that can fail.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Error, Expr, ExprAssign, ExprLit, Field, ItemStruct, Lit, Token, punctuated::Punctuated};

pub(crate) fn derive(input: TokenStream) -> syn::Result<TokenStream> {
    let ItemStruct { ident, fields, .. } = syn::parse2(input)?;
    let names = fields.iter().map(|field| &field.ident);
    let values = fields.iter().map(read).collect::<syn::Result<Vec<_>>>()?;
    Ok(quote! {
        impl crate::db::FromRow for #ident {
            fn from_row(row: &sea_orm::QueryResult) -> Result<Self, sea_orm::DbErr> {
                Ok(Self { #(#names: #values),* })
            }
        }
    })
}

fn read(Field { attrs, ident, ty, .. }: &Field) -> syn::Result<TokenStream> {
    let mut column = quote!(#ident).to_string();
    let mut has_default = false;
    for attribute in attrs.iter().filter(|attribute| attribute.path().is_ident("row")) {
        for argument in attribute.parse_args_with(Punctuated::<Expr, Token![,]>::parse_terminated)? {
            match argument {
                Expr::Lit(ExprLit { lit: Lit::Str(name), .. }) => column = name.value(),
                word if is_word(&word, "default") => has_default = true,
                Expr::Assign(ExprAssign { left, right, .. }) if is_word(&left, "with") => {
                    return Ok(quote!(#right(row)));
                }
                Expr::Assign(ExprAssign { left, right, .. }) if is_word(&left, "try_with") => {
                    return Ok(quote!(#right(row)?));
                }
                other => return Err(Error::new_spanned(other, "expected a column, `default`, `with` or `try_with`")),
            }
        }
    }
    Ok(if has_default {
        quote!(crate::db::Row::get::<Option<#ty>>(row, #column)?.unwrap_or_default())
    } else {
        quote!(crate::db::Row::get(row, #column)?)
    })
}

fn is_word(expression: &Expr, word: &str) -> bool {
    matches!(expression, Expr::Path(path) if path.path.is_ident(word))
}
