//! Translates field changes to JSON edits, for versions that have no struct because a later version uses `json`.
//!
//! The fields of such a version are only hints: they come from the nearest later struct, and the JSON upcaster may have
//! changed any of them. Their types are therefore used only where a change cannot do without.

use proc_macro2::Span;
use syn::{Attribute, Expr, Ident, Type, parse_quote};

use super::{
    added_value::{AddedValue, copied_field, uses_of},
    changed::Change,
    edit::{self, Action, Conversion, Edit},
    layout::stored_keys,
    model::{FieldOrigin, FieldSource, JsonStep, PayloadField},
    serde_attrs::find_serde_key,
};
use crate::{diagnostics::Diagnostics, syntax::ungroup};

/// Corrects the hints with the fields that `change` shows its version to have or to lack.
pub(super) fn correct_hints(change: &mut Change, fields: &mut Vec<PayloadField>) {
    let added = change.added.iter().map(|added| &added.field);
    let introduced: Vec<&Ident> = added.chain(change.renamed.iter().map(|renamed| &renamed.new)).collect();
    let removed = change.removed.iter().map(|removed| &removed.field);
    let vacated = removed.chain(change.renamed.iter().map(|renamed| &renamed.old));
    let absent: Vec<&Ident> = vacated.filter(|name| !introduced.contains(name)).collect();
    let retyped = change.retyped.iter().map(|retyped| &retyped.field);
    for name in introduced.into_iter().chain(retyped).chain(change.nested.iter().map(|nested| &nested.field)) {
        if !fields.iter().any(|field| field.name == *name) {
            fields.push(PayloadField::untyped(name));
        }
    }
    let dropped: Vec<_> = fields.extract_if(.., |field| absent.contains(&&field.name)).collect();
    for hint in dropped {
        if let Some(removed) = change.removed.iter_mut().find(|removed| removed.field == hint.name) {
            removed.edits.splice(..0, hint.edits);
        }
    }
}

pub(super) struct Translator<'a> {
    pub(super) version: u16,
    /// The nearest later version that is upcast as JSON.
    pub(super) json_version: u16,
    pub(super) attributes: &'a [Attribute],
    pub(super) fields: &'a [PayloadField],
    pub(super) previous: &'a [PayloadField],
    pub(super) errors: &'a Diagnostics,
}

impl Translator<'_> {
    /// Returns the step, reporting each change that requires a struct.
    pub(super) fn translate(&self, change: &Change, sources: &[FieldSource]) -> JsonStep {
        let mut step = JsonStep::default();
        if change.with.is_some() || change.is_external {
            self.require_struct(change.span);
            return step;
        }
        for removed in &change.removed {
            match self.plain_keys(self.previous, &removed.field) {
                Some(keys) => step.removed.extend(keys),
                None => self.require_struct(removed.field.span()),
            }
        }
        for field in self.fields {
            let source = sources.iter().find(|source| source.field == field.name);
            self.edit_inside(field, &field.name, &mut step);
            let translated = match source.map(|source| &source.origin) {
                Some(FieldOrigin::Default(value)) => self.add(field, value, &mut step),
                Some(FieldOrigin::Old(origin)) => self.keep(field, origin, &mut step),
                None => Some(()),
            };
            if translated.is_none() {
                let added = change.added.iter().map(|added| &added.field);
                let mut named = added.chain(change.retyped.iter().map(|retyped| &retyped.field));
                self.require_struct(named.find(|name| **name == field.name).map_or(change.span, Ident::span));
            }
        }
        step
    }

    /// Applies this version's nested changes of `field` to `target`, which is that field or its copy.
    fn edit_inside(&self, field: &PayloadField, target: &Ident, step: &mut JsonStep) {
        let (own, later) = field.edits.split_at(field.edits.partition_point(|edit| edit.version == self.version));
        for edit in edit::applied(own) {
            self.check_layout(edit, edit.edits_inside(later));
            let keys = stored_keys(self.attributes, self.fields, target);
            step.edits.push(edit.below(keys.first()));
            step.edits.extend(keys.iter().skip(1).map(|alias| edit.below(Some(alias))));
        }
    }

    fn add(&self, field: &PayloadField, value: &Expr, step: &mut JsonStep) -> Option<()> {
        if find_serde_key(&field.attributes, &["skip"]).is_some() {
            return Some(());
        }
        let key = self.plain_keys(self.fields, &field.name)?.into_iter().next()?;
        if let Some(source) = copied_field(value) {
            step.copies.push((self.plain_keys(self.previous, source)?, key));
            let unknown = PayloadField::untyped(source);
            let source = self.previous.iter().find(|old| old.name == *source).unwrap_or(&unknown);
            if has_implicit_value(source) && source.attributes != field.attributes {
                return None;
            }
            self.edit_inside(source, &field.name, step);
            self.check_copy(source, field);
            return Some(());
        }
        if !uses_of("old", value).is_empty() {
            return None;
        }
        let ty = &field.ty;
        let typed = || AddedValue::Serialized(parse_quote!(::core::convert::identity::<#ty>(#value)));
        let value = AddedValue::new(value).or_else(|| field.has_known_type().then(typed))?;
        self.write(field, key, Action::Add(value), step);
        Some(())
    }

    fn keep(&self, field: &PayloadField, origin: &(Ident, Type, Conversion), step: &mut JsonStep) -> Option<()> {
        let (old_name, old, conversion) = origin;
        let ty = &field.ty;
        let old_keys = stored_keys(self.attributes, self.previous, old_name);
        let keys = stored_keys(self.attributes, self.fields, &field.name);
        if old_keys != keys {
            let (_, key) = old_keys.first().zip(keys.first())?;
            step.removed.extend(old_keys.clone());
            step.copies.push((old_keys, key.clone()));
        }
        if matches!(conversion, Conversion::None) {
            return Some(());
        }
        self.plain_keys(self.previous, old_name)?;
        let keys = self.plain_keys(self.fields, &field.name)?;
        let conversion = match conversion {
            Conversion::From(_) if ungroup(old) == ungroup(ty) => return Some(()),
            Conversion::From(_) if !field.has_known_type() => return None,
            Conversion::From(_) => Conversion::With(parse_quote!(::core::convert::Into::<#ty>::into)),
            function => function.clone(),
        };
        if self.previous.iter().any(|old| old.name == *old_name && has_implicit_value(old)) {
            return None;
        }
        let key = keys.first()?.clone();
        if keys.len() > 1 && !step.copies.iter().any(|(_, target)| *target == key) {
            // The conversion reads one key, so move a value that is stored under an alias.
            step.removed.extend(keys.clone());
            step.copies.push((keys, key.clone()));
        }
        self.write(field, key, Action::Retype(Box::new(old.clone()), Box::new(conversion)), step);
        Some(())
    }

    fn write(&self, field: &PayloadField, name: String, action: Action, step: &mut JsonStep) {
        let version = self.version;
        let edit = Edit { version, span: field.name.span(), text: name.clone(), path: Vec::new(), name, action };
        let later = field.edits.iter().filter(|later| later.version > version);
        self.check_layout(&edit, later);
        step.edits.push(edit);
    }

    /// Rejects a value in the current layout that a later step would mistake for a stored value and edit again.
    fn check_layout<'e>(&self, edit: &Edit, inside: impl IntoIterator<Item = &'e Edit>) {
        let Some(later) = inside.into_iter().find(|later| !later.is_plain_retype()) else { return };
        let Edit { text, version, .. } = edit;
        if edit.is_conversion() {
            self.require_struct(edit.span);
        } else if matches!(&edit.action, Action::Add(value) if value.has_current_layout()) {
            let remedy = format!("write the added `{text}` as `json!(…)` in the layout of version {version}, or ");
            self.require_struct_or(later.span, &remedy);
        }
    }

    /// Requires the same later changes for a field and its copy. With structs, the copy gets those of its source, but
    /// as JSON it gets its own.
    fn check_copy(&self, source: &PayloadField, copy: &PayloadField) {
        for (one, other) in [(source, copy), (copy, source)] {
            let unmatched = one.edits.iter().find(|edit| {
                (self.version + 1..self.json_version).contains(&edit.version)
                    && !edit.is_plain_retype()
                    && !other.edits.iter().any(|twin| twin.is_same_change(edit))
            });
            if let Some(edit) = unmatched {
                let remedy =
                    format!("declare this change for both `{}` and its copy `{}`, or ", source.name, copy.name);
                return self.require_struct_or(edit.span, &remedy);
            }
        }
    }

    /// Returns the keys of a field, unless it is flattened or has a custom encoding.
    fn plain_keys(&self, fields: &[PayloadField], name: &Ident) -> Option<Vec<String>> {
        let field = fields.iter().find(|field| field.name == *name);
        let encoding =
            field.and_then(|field| find_serde_key(&field.attributes, &["with", "serialize_with", "deserialize_with"]));
        Some(stored_keys(self.attributes, fields, name)).filter(|keys| encoding.is_none() && !keys.is_empty())
    }

    fn require_struct(&self, span: Span) {
        self.require_struct_or(span, "");
    }

    fn require_struct_or(&self, span: Span, remedy: &str) {
        let Self { version, json_version, .. } = self;
        let message = format!(
            "version {version} has no struct, because version {json_version} uses `json`; {remedy}list the field \
             changes of version {json_version} and use `with = path`, or declare version {} as a `retired` struct and \
             use `from`",
            json_version - 1
        );
        self.errors.push_at(span, message);
    }
}

/// Returns whether serde can supply a value that is not in the JSON.
fn has_implicit_value(field: &PayloadField) -> bool {
    find_serde_key(&field.attributes, &["default", "skip", "skip_deserializing"]).is_some()
}
