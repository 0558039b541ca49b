//! Checks that `#[aggregate]` is applied to a struct, and distinguishes a root from a SeaORM entity.

use proc_macro2::{Ident, TokenStream};
use syn::{
    Attribute, ItemStruct, Meta, Path, Token, Visibility,
    ext::IdentExt as _,
    parse::{ParseStream, Parser as _},
    punctuated::Punctuated,
};

use super::fields;
use crate::diagnostics::Diagnostics;

/// The name that SeaORM requires for an entity struct.
const MODEL: &str = "Model";
/// The copy of [`MODEL`] with relations that `#[sea_orm::model]` generates.
const MODEL_EX: &str = "ModelEx";

const ENTITY_DERIVES: [&str; 3] = ["DeriveEntityModel", "DeriveModel", "DeriveActiveModel"];
/// SeaORM's attribute macros, which may be used without the `sea_orm::` prefix.
const ENTITY_ATTRIBUTES: [&str; 2] = ["model", "compact_model"];

/// The item that `#[aggregate]` is applied to.
#[derive(Debug)]
pub(super) enum Target {
    /// The user's own struct.
    Root(Box<ItemStruct>),
    /// An entity's model, next to which the root is generated.
    Model(Visibility),
}

/// Returns `None` for [`MODEL_EX`], to which an enclosing `#[sea_orm::model]` copies the attribute.
pub(super) fn parse(item: &TokenStream, errors: &Diagnostics) -> syn::Result<Option<Target>> {
    let header = |input: ParseStream<'_>| {
        input.call(Attribute::parse_outer)?;
        let vis = input.parse()?;
        let is_struct = input.peek(Token![struct]);
        let keyword = input.call(Ident::parse_any)?;
        let ident = if input.peek(syn::Ident) { input.parse()? } else { keyword };
        input.parse::<TokenStream>()?;
        Ok((vis, is_struct, ident))
    };
    let (vis, is_struct, ident) = header.parse2(item.clone())?;
    if !is_struct || (ident != MODEL && ident != MODEL_EX) {
        let message = "`#[aggregate]` must be applied to a struct, such as `struct Order { row: order::Model }`, or to \
                       a SeaORM entity struct named `Model`";
        let root = fields::parse_struct(item.clone(), errors).ok_or_else(|| syn::Error::new(ident.span(), message))?;
        return Ok(Some(Target::Root(Box::new(root))));
    }
    if ident == MODEL && !may_be_entity(item.clone()) {
        let message = "`#[aggregate]` requires a SeaORM entity, but this `Model` has no `#[sea_orm(…)]` attribute or \
                       entity derive; if the derive is above `#[aggregate]`, move it below";
        return Err(syn::Error::new(ident.span(), message));
    }
    Ok((ident == MODEL).then_some(Target::Model(vis)))
}

/// Returns `false` if neither the struct nor its fields have a SeaORM attribute.
///
/// Derives above `#[aggregate]` are not part of the input, but their helper attributes are. Invalid syntax is accepted
/// here and reported by the compiler.
fn may_be_entity(item: TokenStream) -> bool {
    let Ok(item) = syn::parse2::<ItemStruct>(item) else { return true };
    let field_attributes = item.fields.iter().flat_map(|field| &field.attrs);
    item.attrs.iter().chain(field_attributes).any(|attribute| is_sea_orm_attribute(&attribute.meta))
}

fn is_sea_orm_attribute(meta: &Meta) -> bool {
    match meta {
        Meta::List(list) if ends_with_any(&list.path, &["derive"]) => list
            .parse_args_with(Punctuated::<Path, Token![,]>::parse_terminated)
            .map_or(true, |derives| derives.iter().any(|derive| ends_with_any(derive, &ENTITY_DERIVES))),
        // The first argument is the condition.
        Meta::List(list) if list.path.is_ident("cfg_attr") => list
            .parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated)
            .map_or(true, |metas| metas.iter().skip(1).any(is_sea_orm_attribute)),
        _ => {
            let path = meta.path();
            // Matches `sea_orm(…)`, `sea_orm::model`, `sea_orm_model` and a bare `model`.
            path.segments.iter().any(|segment| segment.ident.to_string().starts_with("sea_orm"))
                || ends_with_any(path, &ENTITY_ATTRIBUTES)
        }
    }
}

fn ends_with_any(path: &Path, names: &[&str]) -> bool {
    path.segments.last().is_some_and(|last| names.iter().any(|name| last.ident == name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used)]

    use proc_macro2::{Delimiter, Group, TokenTree};
    use quote::quote;

    use super::*;

    fn is_accepted(item: &str) -> bool {
        may_be_entity(item.parse().expect("tokens"))
    }

    #[test]
    fn accepts_sea_orm_entities() {
        for item in [
            r#"#[sea_orm(table_name = "a")] struct Model { id: i64 }"#,
            "struct Model { #[sea_orm(primary_key)] id: i64 }",
            r#"struct Model { id: i64, #[cfg_attr(feature = "db", sea_orm(ignore))] name: String }"#,
            "#[sea_orm::model] struct Model { id: i64 }",
            "#[::sea_orm::compact_model] struct Model { id: i64 }",
            "#[model] struct Model { id: i64 }",
            "#[sea_orm_model] struct Model { id: i64 }",
            "#[derive(Clone, sea_orm::DeriveEntityModel)] struct Model { id: i64 }",
            "#[derive(Clone, DeriveModel, DeriveActiveModel,)] struct Model { id: i64 }",
            "#[cfg_attr(all(unix, test), derive(Debug), derive(DeriveActiveModel))] struct Model { id: i64 }",
            // Syntax errors are left to the compiler.
            "struct Model { id }",
        ] {
            assert!(is_accepted(item), "{item}");
        }
    }

    #[test]
    fn rejects_plain_structs() {
        for item in [
            "struct Model { id: i64 }",
            "struct Model;",
            r#"#[derive(Clone, FromQueryResult)] #[serde(rename_all = "camelCase")] struct Model { id: i64 }"#,
            r#"#[doc = "sea_orm"] struct Model { #[serde(default)] id: i64 }"#,
            r#"#[cfg_attr(feature = "sea_orm", derive(Debug))] struct Model { id: i64 }"#,
        ] {
            assert!(!is_accepted(item), "{item}");
        }
    }

    /// `macro_rules!` wraps a forwarded `#[$attribute]` in an invisible group.
    #[test]
    fn inspects_attributes_in_invisible_groups() {
        for (attribute, expected) in
            [(r#"sea_orm(table_name = "a")"#, true), ("derive(DeriveModel)", true), ("derive(Debug)", false)]
        {
            let tokens = attribute.parse().expect("tokens");
            let group = TokenTree::from(Group::new(Delimiter::None, tokens));
            let item = quote!(#[#group] struct Model { id: i64 });
            assert_eq!(may_be_entity(item), expected, "{attribute}");
        }
    }
}
