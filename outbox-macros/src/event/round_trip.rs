//! Checks that a serialized event can be deserialized again.

use syn::{Attribute, Field, GenericArgument, Ident, PathArguments, Type, TypeReference};

use super::{
    changed::Change,
    layout::{JsonLayout, LATEST_CONTAINER_KEYS},
    model::PayloadField,
    serde_attrs::find_serde_key,
};
use crate::{diagnostics::Diagnostics, syntax::ungroup};

/// Checks that each field deserializes from the name it is serialized under.
pub(super) fn check_names(attributes: &[Attribute], definitions: &[PayloadField], errors: &Diagnostics) {
    let rename_all = find_serde_key(attributes, &["rename_all"]);
    let renames: Vec<Option<Ident>> =
        definitions.iter().map(|definition| find_serde_key(&definition.attributes, &["rename"])).collect();
    if rename_all.is_none() && renames.iter().all(Option::is_none) {
        return;
    }
    let Some(layout) =
        JsonLayout::new(attributes, &LATEST_CONTAINER_KEYS, definitions).filter(|layout| !layout.is_delegated)
    else {
        return;
    };
    let mut is_struct_reported = false;
    for ((definition, field), rename) in definitions.iter().zip(&layout.fields).zip(renames) {
        let names_match =
            field.serialize_name == field.deserialize_name || field.aliases.contains(&field.serialize_name);
        if names_match || field.is_flattened || !field.is_serialized || !field.is_deserialized {
            continue;
        }
        // Report an asymmetric `rename_all` once, not for every field.
        if rename.is_none() && std::mem::replace(&mut is_struct_reported, true) {
            continue;
        }
        let name = &definition.name;
        let serialize_name = &field.serialize_name;
        let deserialize_name = &field.deserialize_name;
        errors.push_spanned(
            rename.as_ref().or(rename_all.as_ref()).unwrap_or(name),
            format!(
                "`{name}` is serialized as `{serialize_name}` but deserialized as `{deserialize_name}`, so stored \
                 values cannot be read back; use one name, or add `alias = \"{serialize_name}\"` to the field"
            ),
        );
    }
}

/// Checks a field that serialization may omit. Returns its type if the compiler must verify that it is optional.
pub(super) fn check_omissible<'f>(
    container_attributes: &[Attribute],
    field: &'f Field,
    errors: &Diagnostics,
) -> Option<&'f Type> {
    let name = field.ident.as_ref()?;
    let key = find_serde_key(&field.attrs, &["skip_serializing", "skip_serializing_if"])?;
    let may_be_absent = find_serde_key(&field.attrs, &["default", "skip_deserializing", "flatten"]).is_some()
        || find_serde_key(container_attributes, &["default", "from", "try_from", "into"]).is_some();
    if may_be_absent {
        return None;
    }
    if find_serde_key(&field.attrs, &["with", "deserialize_with"]).is_some() {
        let (frequency, alternative) =
            if key == "skip_serializing" { ("never", ", or use `skip` instead") } else { ("not always", "") };
        errors.push_spanned(
            key,
            format!(
                "`{name}` is {frequency} serialized but is required for deserialization; add `default`{alternative}"
            ),
        );
        return None;
    }
    // Any other type may be an alias of `Option`, which only the compiler can resolve.
    let is_option =
        |ty: &Type| matches!(ty, Type::Path(ty) if ty.path.segments.last().is_some_and(|last| last.ident == "Option"));
    (!is_option(ungroup(&field.ty))).then_some(&field.ty)
}

/// Reports an error and returns `true` if the field borrows from the deserializer's input.
pub(super) fn reject_borrowed(attributes: &[Attribute], ty: &Type, errors: &Diagnostics) -> bool {
    let is_deserialized = find_serde_key(attributes, &["skip", "skip_deserializing"]).is_none();
    let Some((borrowed, owned)) = find_borrowed(ty).filter(|_| is_deserialized) else { return false };
    errors.push_spanned(borrowed, format!("event fields cannot borrow; use `{owned}`"));
    true
}

/// Applies [`reject_borrowed`] to the old types in `removed` and `retyped`.
pub(super) fn reject_borrowed_in_changes(changes: &[Change], errors: &Diagnostics) {
    for Change { removed, retyped, .. } in changes {
        for removed in removed {
            reject_borrowed(&removed.attributes, &removed.ty, errors);
        }
        for retyped in retyped {
            reject_borrowed(&retyped.attributes, &retyped.old, errors);
        }
    }
}

/// Finds a `&str` or `&[u8]`, which serde borrows implicitly, and returns it with its owned equivalent. Serde rejects
/// other references itself.
fn find_borrowed(ty: &Type) -> Option<(&TypeReference, &'static str)> {
    match ungroup(ty) {
        Type::Reference(reference) => match ungroup(&reference.elem) {
            Type::Path(text) if text.path.is_ident("str") => Some((reference, "String")),
            Type::Slice(bytes) if matches!(ungroup(&bytes.elem), Type::Path(byte) if byte.path.is_ident("u8")) => {
                Some((reference, "Vec<u8>"))
            }
            _ => None,
        },
        Type::Path(ty) => {
            let option = ty.path.segments.last().filter(|last| last.ident == "Option")?;
            let PathArguments::AngleBracketed(inner) = &option.arguments else { return None };
            inner
                .args
                .iter()
                .find_map(|inner| if let GenericArgument::Type(inner) = inner { find_borrowed(inner) } else { None })
        }
        _ => None,
    }
}

/// Rejects a field that is serialized as a 128-bit number, because saving would fail once a value exceeds 64 bits.
pub(super) fn reject_wide_integer(container_attributes: &[Attribute], field: &Field, errors: &Diagnostics) {
    if find_serde_key(&field.attrs, &["skip", "skip_serializing", "with", "serialize_with"]).is_none()
        && find_serde_key(container_attributes, &["into"]).is_none()
        && let Some(integer) = find_wide_integer(&field.ty)
    {
        errors.push_spanned(
            integer,
            format!(
                "`{integer}` cannot be stored, because payload numbers are limited to 64 bits; use a smaller integer, \
                 or serialize it as a string with `#[serde(with = \"…\")]`"
            ),
        );
    }
}

/// Searches standard containers only, because other generic types may serialize their parameters as text.
fn find_wide_integer(ty: &Type) -> Option<&Ident> {
    match ungroup(ty) {
        Type::Array(array) => find_wide_integer(&array.elem),
        Type::Slice(slice) => find_wide_integer(&slice.elem),
        Type::Tuple(tuple) => tuple.elems.iter().find_map(find_wide_integer),
        Type::Path(ty) => {
            let last = ty.path.segments.last()?;
            let position = match last.ident.to_string().as_str() {
                "u128" | "i128" | "NonZeroU128" | "NonZeroI128" => return Some(&last.ident),
                "Option" | "Box" | "Arc" | "NonZero" | "Vec" | "VecDeque" | "BTreeSet" | "HashSet" => 0,
                // Map keys are serialized as strings.
                "BTreeMap" | "HashMap" => 1,
                _ => return None,
            };
            let PathArguments::AngleBracketed(arguments) = &last.arguments else { return None };
            let GenericArgument::Type(inner) = arguments.args.iter().nth(position)? else { return None };
            find_wide_integer(inner)
        }
        _ => None,
    }
}
