//! Reconstructs the fields of an event's previous version from one `#[changed]` attribute.
//!
//! An application keeps only the latest struct of an event, and lists how each version differs from the one before:
//!
//! ```text
//! #[changed(in = 2, added(currency = Currency::Inr), renamed(amount => total))]
//! struct OrderPlaced { total: i64, currency: Currency }
//! ```
//!
//! Stored payloads of version 1 must still decode, so the macro undoes these changes to get `{ amount: i64 }`. It also
//! needs the *source* of each new field in order to upcast, that is, to convert an old payload. Here, `total` comes
//! from `amount`, and `currency` from its default. Changes that contradict each other are compile errors.

use syn::{Attribute, Expr, GenericArgument, Ident, PathArguments, Type, Visibility};

use super::{
    changed::{Added, Change, Removed, Renamed, Retyped},
    edit::Conversion,
    model::{FieldOrigin, FieldSource, PayloadField},
    serde_attrs::{find_serde_key, retain_keys},
};
use crate::{
    diagnostics::Diagnostics,
    syntax::{source_text, ungroup},
};

/// Serde keys that determine a field's JSON name and do not depend on its type.
const NAMING_KEYS: [&str; 3] = ["rename", "alias", "flatten"];

/// Serde keys that determine how or whether a field is encoded.
const ENCODING_KEYS: [&str; 5] = ["with", "deserialize_with", "skip", "skip_serializing", "skip_deserializing"];

struct Reverter<'a> {
    /// The version that introduced the changes. `fields` belongs to this version.
    version: u16,
    fields: &'a [PayloadField],
    /// One entry per element of `fields`.
    histories: Vec<FieldHistory>,
    /// Whether a `with` or `external` function upcasts the whole payload.
    has_upcaster: bool,
    errors: &'a Diagnostics,
}

/// The relation of a field to the previous version.
struct FieldHistory {
    /// The previous definition, or `None` if the field was added.
    old: Option<PayloadField>,
    is_renamed: bool,
    /// Whether `retyped` specifies the previous attributes explicitly.
    has_own_attributes: bool,
    conversion: Conversion,
    default: Option<Expr>,
}

/// Returns the source of each field of `version`, and the fields of the previous version.
pub(super) fn revert_fields(
    version: u16,
    fields: &[PayloadField],
    vis: &Visibility,
    Change { added, renamed, removed, retyped, .. }: &Change,
    has_upcaster: bool,
    errors: &Diagnostics,
) -> (Vec<FieldSource>, Vec<PayloadField>) {
    let unchanged = |definition: &PayloadField| FieldHistory {
        old: Some(definition.clone()),
        is_renamed: false,
        has_own_attributes: false,
        conversion: Conversion::None,
        default: None,
    };
    let mut reverter =
        Reverter { version, fields, histories: fields.iter().map(unchanged).collect(), has_upcaster, errors };
    for change in retyped {
        reverter.undo_retype(change.clone());
    }
    for change in renamed {
        reverter.undo_rename(change.clone());
    }
    for change in added {
        reverter.undo_add(change.clone());
    }
    let previous_fields = reverter.previous_fields(removed.clone(), vis);
    (reverter.sources(), previous_fields)
}

impl Reverter<'_> {
    /// Reports an error and returns `None` if this version has no such field.
    fn history_of(&mut self, field: &Ident) -> Option<&mut FieldHistory> {
        let found = self.fields.iter().position(|definition| definition.name == *field);
        if found.is_none() {
            self.errors.push_spanned(field, unknown_field_message(self.version, field, self.fields));
        }
        self.histories.get_mut(found?)
    }

    fn undo_retype(&mut self, Retyped { attributes, field, old, conversion }: Retyped) {
        let errors = self.errors;
        let has_upcaster = self.has_upcaster;
        let Some(history) = self.history_of(&field) else { return };
        if !matches!(history.conversion, Conversion::None) {
            errors.push_spanned(&field, format!("duplicate `retyped` for `{field}` in this version"));
            return;
        }
        if let Conversion::With(path) | Conversion::TryWith(path) = &conversion
            && has_upcaster
        {
            errors.push_spanned(
                path,
                "this field conversion is never called, because an upcaster converts the whole payload",
            );
        }
        if let Some(definition) = &mut history.old {
            if !attributes.is_empty() {
                definition.attributes = attributes;
                history.has_own_attributes = true;
            } else if ungroup(&definition.ty) != ungroup(&old) {
                // Other attributes may reference functions that only work with the new type.
                definition.attributes =
                    definition.attributes.iter().filter_map(|attribute| retain_keys(attribute, &NAMING_KEYS)).collect();
            } else if let Some(key) = find_serde_key(&definition.attributes, &ENCODING_KEYS) {
                // The attribute itself may be the change, in which case inheriting it would misread old payloads.
                errors.push_spanned(&field, unchanged_type_message(&field, &key));
            }
            // `edits` are changes inside the field's JSON. They were written for the new type, and fit no other.
            if definition.has_known_type() && !has_same_items(&definition.ty, &old) {
                definition.edits.clear();
            }
            definition.ty = old;
        }
        history.conversion = conversion;
    }

    fn undo_rename(&mut self, Renamed { old, new }: Renamed) {
        let errors = self.errors;
        let Some(history) = self.history_of(&new) else { return };
        let Some(definition) = &mut history.old else { return };
        if history.is_renamed {
            let first = &definition.name;
            errors.push_spanned(
                &new,
                format!(
                    "cannot rename both `{first}` and `{old}` to `{new}`; to merge them, use `removed({old}: …)` and \
                     an upcaster, `with = path`"
                ),
            );
            return;
        }
        if !history.has_own_attributes && find_serde_key(&definition.attributes, &["rename"]).is_some() {
            // The serde name may be new too, in which case old payloads do not contain it.
            let ty = source_text(&definition.ty);
            errors.push_spanned(
                &old,
                format!(
                    "`{old}` would inherit the serde `rename` of `{new}`; specify its previous attributes, or use \
                     `retyped(#[serde()] {new}: {ty}), renamed({old} => {new})` if it had none"
                ),
            );
        }
        definition.name = old;
        history.is_renamed = true;
    }

    fn undo_add(&mut self, Added { field, default }: Added) {
        let errors = self.errors;
        let version = self.version;
        let has_upcaster = self.has_upcaster;
        let Some(history) = self.history_of(&field) else { return };
        if let (true, Some(old_field)) = (history.is_renamed, &history.old) {
            let old_field = &old_field.name;
            errors.push_spanned(
                &field,
                format!(
                    "`{field}` cannot be both added and renamed from `{old_field}`; use either `added` or `renamed`"
                ),
            );
            return;
        }
        match (&default, has_upcaster) {
            (None, false) => errors.push_spanned(
                &field,
                format!(
                    "added field `{field}` needs a value for old payloads; provide a default, `added({field} = …)`, \
                     or an upcaster, `with = path`"
                ),
            ),
            (Some(default), true) => {
                errors.push_spanned(
                    default,
                    "this default is never used, because an upcaster converts the whole payload",
                );
            }
            _ => {}
        }
        if history.old.take().is_none() {
            errors.push_spanned(&field, format!("`{field}` is already listed in `added`"));
        } else if !matches!(history.conversion, Conversion::None) {
            errors.push_spanned(&field, format!("`{field}` cannot be both added and retyped in version {version}"));
        }
        history.default = default;
    }

    /// Returns the fields that were not added, in their old form, followed by the `removed` ones.
    fn previous_fields(&self, removed: Vec<Removed>, vis: &Visibility) -> Vec<PayloadField> {
        let version = self.version;
        let mut previous_fields: Vec<PayloadField> = Vec::new();
        for definition in self.histories.iter().filter_map(|history| history.old.as_ref()) {
            if previous_fields.iter().any(|other| other.name == definition.name) {
                let previous = version - 1;
                self.errors.push_spanned(
                    &definition.name,
                    format!("version {previous} would have two fields named `{}`", definition.name),
                );
            } else {
                previous_fields.push(definition.clone());
            }
        }
        for Removed { attributes, field, ty, is_redacted, edits } in removed {
            if previous_fields.iter().any(|definition| definition.name == field) {
                let message = match self.fields.iter().find(|definition| definition.name == field) {
                    Some(definition) => not_removed_message(version, definition, &attributes, &ty),
                    None => format!("version {} would have two fields named `{field}`", version - 1),
                };
                self.errors.push_spanned(&field, message);
            } else {
                previous_fields.push(PayloadField {
                    attributes,
                    visibility: vis.clone(),
                    latest_name: field.clone(),
                    name: field,
                    ty,
                    is_redacted,
                    edits,
                });
            }
        }
        previous_fields
    }

    fn sources(self) -> Vec<FieldSource> {
        let source = |(definition, history): (&PayloadField, FieldHistory)| {
            let origin = match (history.default, history.old) {
                (Some(default), _) => FieldOrigin::Default(default),
                (None, old) => {
                    let PayloadField { name, ty, .. } = old?;
                    FieldOrigin::Old(Box::new((name, ty, history.conversion)))
                }
            };
            Some(FieldSource { field: definition.name.clone(), ty: definition.ty.clone(), origin })
        };
        self.fields.iter().zip(self.histories).filter_map(source).collect()
    }
}

/// Returns whether two types are equal apart from wrappers such as `Option` and `Vec`. A field path such as
/// `lines.price` ignores those wrappers, so it means the same in both types.
pub(super) fn has_same_items(a: &Type, b: &Type) -> bool {
    item_type(a) == item_type(b)
}

fn item_type(ty: &Type) -> &Type {
    const WRAPPERS: [&str; 8] = ["Option", "Vec", "VecDeque", "Box", "Arc", "HashSet", "BTreeSet", "IndexSet"];
    if let Type::Path(path) = ungroup(ty)
        && let Some(last) = path.path.segments.last()
        && WRAPPERS.iter().any(|wrapper| last.ident == wrapper)
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(item)) = arguments.args.first()
    {
        return item_type(item);
    }
    ungroup(ty)
}

fn unchanged_type_message(field: &Ident, key: &Ident) -> String {
    let (effect, example) = if key == "with" || key == "deserialize_with" {
        ("how it is deserialized", format!("#[serde({key} = \"…\")] #[schemars(…)]"))
    } else {
        ("whether it is omitted", "#[serde(default)]".to_owned())
    };
    format!(
        "`{field}` is retyped to the same type, and `{key}` may have changed {effect}; specify all its previous serde \
         and schemars attributes, as in `retyped({example} {field}: …)`, or `#[serde()]` if it had none"
    )
}

/// Formats the error for a `removed` field that still exists, suggesting `retyped` if the field is now skipped.
fn not_removed_message(version: u16, definition: &PayloadField, attributes: &[Attribute], ty: &Type) -> String {
    let field = &definition.name;
    let Some(key) = find_serde_key(&definition.attributes, &["skip", "skip_serializing"]) else {
        return format!("`{field}` is listed in `removed` but still exists in version {version}");
    };
    let arguments = if attributes.is_empty() { "" } else { "…" };
    let ty = source_text(ty);
    format!(
        "`{field}` is listed in `removed` but still exists in version {version} with `{key}`; use \
         `retyped(#[serde({arguments})] {field}: {ty})` instead"
    )
}

pub(super) fn unknown_field_message(version: u16, field: &Ident, fields: &[PayloadField]) -> String {
    let names: Vec<String> = fields.iter().map(|definition| format!("`{}`", definition.name)).collect();
    if names.is_empty() {
        return format!("unknown field `{field}`: version {version} has no fields");
    }
    let flattened = fields.iter().find(|definition| find_serde_key(&definition.attributes, &["flatten"]).is_some());
    let later = || "; if a later version dropped or renamed it, add `removed` or `renamed` to that version".to_owned();
    let hint = flattened.map_or_else(later, |PayloadField { name, .. }| {
        format!("; to change a field of the flattened `{name}`, use the path `{name}.{field}`")
    });
    format!("version {version} has no field `{field}`; its fields are {}{hint}", names.join(", "))
}
