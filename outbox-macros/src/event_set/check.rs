//! Validation of `#[derive(EventSet)]` input.

use quote::{ToTokens, quote};
use syn::{Data, DeriveInput, Fields, Ident, Type, Variant};

use super::{
    model::{EventSet, EventVariant, Split},
    parse::{Args, variant_source},
};
use crate::{diagnostics::Diagnostics, syntax::source_text};

pub(super) fn check(input: DeriveInput, args: Args, errors: &Diagnostics) -> EventSet {
    let mut entries: Vec<EventVariant> = Vec::new();
    match &input.data {
        Data::Enum(data) => {
            for variant in &data.variants {
                if let Some(entry) = check_variant(variant, errors)
                    && check_unique(&entry.ty, &entries, errors)
                {
                    entries.push(entry);
                }
            }
        }
        Data::Struct(data) => errors.push_spanned(
            data.struct_token,
            "`EventSet` requires an enum with one event per variant; derive `DomainEvent` for a single event",
        ),
        Data::Union(data) => {
            errors.push_spanned(data.union_token, "`EventSet` requires an enum with one event per variant");
        }
    }
    if !input.generics.params.is_empty() {
        errors.push_spanned(&input.generics, "event sets cannot be generic");
        // The variants may use the type parameters, so expanding them would cause follow-up errors.
        entries.clear();
    }
    let mut splits = Vec::new();
    for split in args.splits {
        if entries.iter().any(|entry| is_same_type(&entry.ty, &split.old)) {
            errors.push_spanned(
                &split.old,
                format!("cannot split `{}`: it is already a variant of this enum", source_text(&split.old)),
            );
        } else if splits.iter().any(|other: &Split| is_same_type(&other.old, &split.old)) {
            errors.push_spanned(&split.old, format!("duplicate `split` for `{}`", source_text(&split.old)));
        } else {
            splits.push(split);
        }
    }
    EventSet {
        ident: input.ident,
        generics: input.generics,
        entries,
        splits,
        krate: args.krate.map_or_else(|| quote!(::outbox_runtime), |path| path.to_token_stream()),
    }
}

fn check_variant(variant: &Variant, errors: &Diagnostics) -> Option<EventVariant> {
    let source = variant_source(variant, errors);
    let ident = &variant.ident;
    let Fields::Unnamed(fields) = &variant.fields else {
        errors.push_spanned(variant, invalid_variant_message(ident));
        return None;
    };
    if let (Some(field), 1) = (fields.unnamed.first(), fields.unnamed.len()) {
        let view = source.is_some().then(|| field.ty.clone());
        return Some(EventVariant { variant: ident.clone(), ty: source.unwrap_or_else(|| field.ty.clone()), view });
    }
    errors.push_spanned(variant, invalid_variant_message(ident));
    None
}

fn invalid_variant_message(variant: &Ident) -> String {
    format!("each variant must wrap exactly one event struct, as in `{variant}({variant})`")
}

fn check_unique(ty: &Type, entries: &[EventVariant], errors: &Diagnostics) -> bool {
    match entries.iter().find(|entry| is_same_type(&entry.ty, ty)) {
        Some(first) => {
            let ty_text = source_text(ty);
            let first = &first.variant;
            errors.push_spanned(ty, format!("duplicate event: `{ty_text}` is already used by the variant `{first}`"));
            false
        }
        None => true,
    }
}

fn is_same_type(a: &impl ToTokens, b: &impl ToTokens) -> bool {
    source_text(a) == source_text(b)
}
