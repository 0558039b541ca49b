//! Changes that are applied to a payload's JSON, and how earlier and later ones interact.

use proc_macro2::Span;
use syn::{Path, Type};

use super::{added_value::AddedValue, field_path::Segment};

/// The remedy for changes that a path cannot express.
pub(super) const FALLBACK: &str = "keep the old type under another name and use `retyped(field: OldType, with = path)`";

/// The conversion from a field's old type to its new type.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Conversion {
    /// The field was not retyped.
    None,
    /// A `From` conversion from the given type.
    From(Type),
    With(Path),
    TryWith(Path),
}

/// A change to one key or variant.
#[derive(Clone, Debug)]
pub(super) struct Edit {
    /// The version that introduced the change. Set after parsing.
    pub(super) version: u16,
    pub(super) span: Span,
    /// The path as the user wrote it.
    pub(super) text: String,
    /// Leads to the object that contains the key, or to the enum or its tag.
    pub(super) path: Vec<Segment>,
    /// The key or variant. For a rename, this is the old name.
    pub(super) name: String,
    pub(super) action: Action,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    RenameVariant(String),
    Remove(Box<Type>),
    Rename(String),
    /// Only `with` and `try_with` change the JSON.
    Retype(Box<Type>, Box<Conversion>),
    Add(AddedValue),
}

impl Edit {
    /// Returns the sort key within one attribute. Parents change first, and a name is vacated before it is reused.
    pub(super) fn order(&self) -> (usize, u8) {
        let rank = match self.action {
            Action::RenameVariant(_) => 0,
            Action::Remove(_) => 1,
            Action::Rename(_) => 2,
            Action::Retype(..) => 3,
            Action::Add(_) => 4,
        };
        (self.path.len(), rank)
    }

    pub(super) fn new_name(&self) -> Option<&String> {
        if let Action::Rename(new) | Action::RenameVariant(new) = &self.action { Some(new) } else { None }
    }

    pub(super) fn is_addition(&self) -> bool {
        matches!(self.action, Action::Add(_))
    }

    pub(super) fn is_conversion(&self) -> bool {
        let Action::Retype(_, conversion) = &self.action else { return false };
        matches!(**conversion, Conversion::With(_) | Conversion::TryWith(_))
    }

    pub(super) fn is_plain_retype(&self) -> bool {
        matches!(self.action, Action::Retype(..)) && !self.is_conversion()
    }

    /// Returns whether both edits make the same change, possibly to different fields.
    pub(super) fn is_same_change(&self, other: &Self) -> bool {
        (self.version, &self.path, &self.name, &self.action) == (other.version, &other.path, &other.name, &other.action)
    }

    /// Returns the edit with its path below `key`, if there is one.
    pub(super) fn below(&self, key: Option<&String>) -> Self {
        Self { path: key.cloned().map(Segment::Key).into_iter().chain(self.path.clone()).collect(), ..self.clone() }
    }

    /// Returns the `later` edits inside this edit's key, following renames until the value is removed or converted.
    pub(super) fn edits_inside<'a>(&self, later: impl IntoIterator<Item = &'a Self>) -> Vec<&'a Self> {
        let mut target = self.target();
        let mut inside = Vec::new();
        for edit in later {
            if prefix_length(&edit.path, &target).is_some() {
                inside.push(edit);
            } else if let Some(new) = edit.new_name() {
                rename_in(&mut target, &edit.path, &edit.name, new);
            } else if !edit.is_plain_retype() && prefix_length(&target, &edit.target()).is_some() {
                break;
            }
        }
        inside
    }

    /// Returns the path of the key itself.
    pub(super) fn target(&self) -> Vec<Segment> {
        self.path.iter().cloned().chain([Segment::Key(self.name.clone())]).collect()
    }
}

/// Returns the edits that decoding applies. An added or converted value already has the current layout, so later edits
/// inside it are omitted.
pub(super) fn applied(edits: &[Edit]) -> Vec<&Edit> {
    let mut applied: Vec<&Edit> = edits.iter().filter(|edit| !edit.is_plain_retype()).collect();
    for (index, edit) in edits.iter().enumerate().filter(|(_, edit)| edit.is_addition() || edit.is_conversion()) {
        for inside in edit.edits_inside(edits.iter().skip(index + 1)) {
            applied.retain(|edit| !std::ptr::eq(*edit, inside));
        }
    }
    applied
}

/// Returns the edits to revert in the schema, newest first. A plain retype with later edits inside it is omitted,
/// because the schema of its type would reinstate them.
pub(super) fn reverted(edits: &[Edit]) -> impl Iterator<Item = &Edit> {
    edits.iter().enumerate().rev().filter_map(|(index, edit)| {
        (!edit.is_plain_retype() || edit.edits_inside(edits.iter().skip(index + 1)).is_empty()).then_some(edit)
    })
}

/// Updates `path` for the rename of a key or variant at `parent`.
pub(super) fn rename_in(path: &mut [Segment], parent: &[Segment], old: &str, new: &str) {
    let mut before = Vec::new();
    for segment in path {
        let original = segment.clone();
        if let Segment::Key(name) | Segment::Tagged(name, _) = segment
            && name == old
            && is_at(&before, parent)
        {
            new.clone_into(name);
        } else if let (Segment::Tagged(tag, name), [object @ .., Segment::Key(key)]) = (segment, parent)
            && tag == key
            && name == old
            && is_at(&before, object)
        {
            new.clone_into(name);
        }
        before.push(original);
    }
}

/// Returns whether `path` leads to `place`, possibly only in some variants.
fn is_at(path: &[Segment], place: &[Segment]) -> bool {
    prefix_length(path, place)
        .is_some_and(|length| path.iter().skip(length).all(|segment| matches!(segment, Segment::Tagged(..))))
}

/// Returns how many segments of `path` match `prefix`. Additional tags are skipped, since they only narrow `path`.
fn prefix_length(path: &[Segment], prefix: &[Segment]) -> Option<usize> {
    let mut rest = path.iter();
    let is_prefix = prefix.iter().all(|expected| {
        rest.find(|segment| *segment == expected || !matches!(segment, Segment::Tagged(..))) == Some(expected)
    });
    is_prefix.then_some(path.len() - rest.len())
}
