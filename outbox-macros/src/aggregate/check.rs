//! Validation of `#[aggregate]` arguments.

use heck::ToUpperCamelCase as _;
use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens as _, format_ident, quote};
use syn::{Generics, Path, PathArguments, Type, TypePath, Visibility, ext::IdentExt as _};

use super::{
    entity::Entity,
    parse::{Args, ReadEntry},
};
use crate::{
    diagnostics::Diagnostics,
    event_set::{EventSet, EventVariant, Split},
    names,
    syntax::source_text,
};

/// Type names that SeaORM uses in an entity module.
const SEA_ORM_NAMES: [&str; 8] =
    ["Model", "ModelEx", "ActiveModel", "ActiveModelEx", "Entity", "Column", "PrimaryKey", "Relation"];

/// A validated aggregate. Invalid parts are omitted or replaced by defaults.
#[derive(Debug)]
pub(super) struct Aggregate {
    pub(super) vis: Visibility,
    pub(super) root: Ident,
    pub(super) name: String,
    pub(super) sequence_name: String,
    pub(super) events: Vec<Path>,
    /// The event enum. `None` if there are no events or an event has the enum's name.
    pub(super) set: Option<EventSet>,
    pub(super) row: RowKind,
    pub(super) krate: TokenStream,
}

/// Determines the root's row type and how the row is saved.
#[derive(Debug)]
pub(super) enum RowKind {
    Plain,
    Versioned { field: Ident, column: Ident },
    Nested,
}

/// Validates the arguments. Returns `None` if `root` is missing or invalid.
pub(super) fn check(entity: Entity, args: Args, errors: &Diagnostics) -> Option<Aggregate> {
    check_required_keys(&args, errors);
    check_names(&args, errors);
    let is_root_valid = check_root(args.root.as_ref(), errors);
    let row = row_kind(&args, errors);
    let krate = args.krate.map_or_else(|| quote!(::outbox_runtime), |path| path.to_token_stream());
    let root = args.root.filter(|_| is_root_valid)?;
    let mut builder = EventSetBuilder::new(&root);
    let mut events = Vec::new();
    for path in args.events {
        if builder.add(&path, "events", errors) {
            events.push(path);
        }
    }
    for read in args.reads {
        match read {
            ReadEntry::Event(path) => drop(builder.add(&path, "reads", errors)),
            ReadEntry::Split(split) => builder.add_split(split, errors),
        }
    }
    let name = args.name.map(|name| name.value()).unwrap_or_default();
    Some(Aggregate {
        vis: entity.vis,
        root,
        sequence_name: args.formerly.map_or_else(|| name.clone(), |formerly| formerly.value()),
        name,
        events,
        set: builder.build(&krate),
        row,
        krate,
    })
}

fn check_required_keys(args: &Args, errors: &Diagnostics) {
    if !args.seen_keys.contains(&"root") {
        errors.push_at(Span::call_site(), "missing `root`: add the name of the type to generate, as in `root = Order`");
    }
    if !args.seen_keys.contains(&"name") {
        let message = "missing `name`: add the aggregate type to store with each event, as in `name = \"order\"`";
        errors.push_at(Span::call_site(), message);
    }
}

/// Reports an error and returns `false` if `root` collides with a SeaORM type.
fn check_root(root: Option<&Ident>, errors: &Diagnostics) -> bool {
    let Some(root) = root.filter(|root| SEA_ORM_NAMES.iter().any(|reserved| *root == reserved)) else { return true };
    errors.push_spanned(
        root,
        format!("`root = {root}` conflicts with a type that SeaORM generates; choose another name"),
    );
    false
}

fn check_names(args: &Args, errors: &Diagnostics) {
    for name in args.name.iter().chain(&args.formerly) {
        names::check_aggregate_name(name, errors);
    }
    if let (Some(name), Some(formerly)) = (&args.name, &args.formerly)
        && name.value() == formerly.value()
    {
        errors.push_spanned(
            formerly,
            "`formerly` must differ from `name`; set it to the aggregate's previous name or remove it",
        );
    }
}

fn row_kind(args: &Args, errors: &Diagnostics) -> RowKind {
    let kind = if args.nested { RowKind::Nested } else { RowKind::Plain };
    let Some(field) = &args.version else { return kind };
    if args.nested {
        errors.push_spanned(
            field,
            "`version` cannot be combined with `nested`; remove `version`, since nested roots are loaded with a lock",
        );
        return kind;
    }
    // Derive the `Column` variant name the same way as SeaORM.
    let column = syn::parse_str::<Ident>(&field.unraw().to_string().to_upper_camel_case());
    if let Ok(mut column) = column {
        column.set_span(field.span());
        return RowKind::Versioned { field: field.clone(), column };
    }
    errors.push_spanned(field, format!("`{field}` is not a valid column name"));
    kind
}

/// Builds the event enum from `events(…)` and `reads(…)`, rejecting duplicates.
struct EventSetBuilder {
    root: Ident,
    enum_name: Ident,
    /// Whether an event has the enum's name, in which case the enum is not generated.
    has_name_conflict: bool,
    entries: Vec<(EventVariant, String, &'static str)>,
    splits: Vec<(Split, String)>,
}

impl EventSetBuilder {
    fn new(root: &Ident) -> Self {
        Self {
            root: root.clone(),
            enum_name: format_ident!("{root}Event"),
            has_name_conflict: false,
            entries: Vec::new(),
            splits: Vec::new(),
        }
    }

    /// Reports an error and returns `true` if `path` names the generated root or event enum.
    fn reject_generated_name(&mut self, path: &Path, errors: &Diagnostics) -> bool {
        let Self { root, enum_name: set, .. } = self;
        if path.is_ident(root) {
            errors.push_spanned(path, format!("expected an event, found the aggregate root `{root}`"));
        } else if path.is_ident(set) {
            errors.push_spanned(
                path,
                format!(
                    "`{set}` is the generated event enum of `{root}`; list the individual events, and rename any \
                     event called `{set}`"
                ),
            );
            self.has_name_conflict = true;
        } else {
            return false;
        }
        true
    }

    /// Adds a variant for the event, or reports an error and returns `false`.
    fn add(&mut self, path: &Path, list: &'static str, errors: &Diagnostics) -> bool {
        if self.reject_generated_name(path, errors) {
            return false;
        }
        let Some(segment) = path.segments.last().filter(|segment| matches!(segment.arguments, PathArguments::None))
        else {
            errors.push_spanned(path, "events cannot have generic arguments");
            return false;
        };
        let (text, variant) = (source_text(path), segment.ident.clone());
        if let Some((.., first)) = self.entries.iter().find(|(_, other, _)| *other == text) {
            errors.push_spanned(
                path,
                match *first {
                    "events" if list == "reads" => {
                        format!("`{text}` is already listed in `events`; remove it from `reads`")
                    }
                    first => format!("`{text}` is already listed in `{first}`"),
                },
            );
            return false;
        }
        if let Some((_, other, _)) = self.entries.iter().find(|(entry, ..)| entry.variant == variant) {
            let set = &self.enum_name;
            errors.push_spanned(
                path,
                format!(
                    "`{other}` and `{text}` would both generate the variant `{set}::{variant}`; import one with `use \
                     … as …;` and list the alias"
                ),
            );
            return false;
        }
        let ty = Type::Path(TypePath { attrs: Vec::new(), qself: None, path: path.clone() });
        self.entries.push((EventVariant { variant, ty }, text, list));
        true
    }

    fn add_split(&mut self, split: Split, errors: &Diagnostics) {
        if self.reject_generated_name(&split.old, errors) {
            return;
        }
        let text = source_text(&split.old);
        if let Some((.., list)) = self.entries.iter().find(|(_, other, _)| *other == text) {
            errors.push_spanned(&split.old, format!("cannot split `{text}`: it is already listed in `{list}`"));
        } else if self.splits.iter().any(|(_, other)| *other == text) {
            errors.push_spanned(&split.old, format!("duplicate `split` for `{text}`"));
        } else {
            self.splits.push((split, text));
        }
    }

    fn build(self, krate: &TokenStream) -> Option<EventSet> {
        let has_events = !self.entries.is_empty() || !self.splits.is_empty();
        (has_events && !self.has_name_conflict).then(|| EventSet {
            ident: self.enum_name,
            generics: Generics::default(),
            entries: self.entries.into_iter().map(|(entry, ..)| entry).collect(),
            splits: self.splits.into_iter().map(|(split, _)| split).collect(),
            krate: krate.clone(),
        })
    }
}
