//! Validation of `#[aggregate]` arguments.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens as _, format_ident, quote};
use syn::{Generics, ItemStruct, Path, PathArguments, Type, TypePath, Visibility};

use super::{
    changes::{self, Changes},
    entity::Target,
    fields::{self, Fields, Owner},
    parse::{Args, ReadEntry, SilentEntry},
    silent,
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
    /// The struct, without its markers and its state field.
    pub(super) item: ItemStruct,
    pub(super) form: Form,
    pub(super) vis: Visibility,
    pub(super) root: Ident,
    pub(super) name: String,
    pub(super) sequence_name: String,
    /// Empty unless the sequence is shared.
    pub(super) former_names: Vec<String>,
    pub(super) events: Vec<Path>,
    /// The event enum. `None` if there are no events or an event has the enum's name.
    pub(super) set: Option<EventSet>,
    pub(super) event_derives: Vec<Path>,
    pub(super) version: Option<Version>,
    pub(super) generated: Vec<Ident>,
    pub(super) changes: Option<Changes>,
    pub(super) silent: Vec<SilentEntry>,
    pub(super) tenant: Option<bool>,
    pub(super) krate: TokenStream,
}

#[derive(Debug)]
pub(super) enum Form {
    Root(Box<Fields>),
    /// An aggregate without an entity, with the type of its ID.
    Rootless(Box<Type>),
}

/// The version column, as a field of the model and as a variant of `Column`.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) field: Ident,
    pub(super) column: Ident,
}

/// Validates the input, and removes the markers from `target`. Returns `None` if the root's name or row is unknown.
pub(super) fn check(target: &mut Target, args: Args, errors: &Diagnostics) -> Option<Aggregate> {
    let declaration = match target {
        Target::Root(item) => {
            if let Some(root) = &args.root {
                errors.push_spanned(root, format!("`{}` is already the root; remove `root`", item.ident));
            }
            check_form(item, &args, errors).map(|form| (form, (**item).clone()))
        }
        Target::Model(vis) => {
            root_of_model(vis, &args, errors).and_then(|mut item| Some((check_form(&mut item, &args, errors)?, item)))
        }
    };
    require_name(&args, errors);
    check_names(&args, errors);
    if let Some(derive) = args.event_derives.first().filter(|_| args.events.is_empty() && args.reads.is_empty()) {
        errors.push_spanned(derive, "an aggregate without events has no event enum; remove `event_derives`");
    }
    let version = args.version.as_ref().and_then(|field| check_version(field, errors));
    let krate = crate_path(args.krate);
    let (form, item) = declaration?;
    let mut silent = args.silent;
    let mut changes = None;
    if let Form::Root(fields) = &form {
        changes = args.changes.map(|entries| changes::check(&entries, fields, errors));
        silent::check(&mut silent, fields, errors);
    }
    let root = item.ident.clone();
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
        vis: item.vis.clone(),
        item,
        form,
        root,
        former_names: args.formerly.iter().filter(|_| args.sequence.is_some()).map(syn::LitStr::value).collect(),
        sequence_name: match (args.sequence, args.formerly.first()) {
            (Some(sequence), _) => format!("{}{}", names::SHARED_SEQUENCE_PREFIX, sequence.value()),
            (None, Some(formerly)) => formerly.value(),
            (None, None) => name.clone(),
        },
        name,
        tenant: args.tenant,
        events,
        set: builder.build(&krate),
        event_derives: args.event_derives,
        version,
        generated: args.generated,
        changes,
        silent,
        krate,
    })
}

pub(super) fn crate_path(path: Option<Path>) -> TokenStream {
    path.map_or_else(|| quote!(::outbox_runtime), |path| path.to_token_stream())
}

fn check_form(item: &mut ItemStruct, args: &Args, errors: &Diagnostics) -> Option<Form> {
    if matches!(item.fields, syn::Fields::Unit) && args.seen_keys.contains(&"key") {
        check_rootless(item, args, errors);
        return args.key.clone().map(Box::new).map(Form::Rootless);
    }
    let fields = fields::check(item, Owner::Root, errors)?;
    if let Some(key) = &args.key {
        errors.push_spanned(key, "the entity's primary key is already the aggregate's key; remove `key`");
    }
    Some(Form::Root(Box::new(fields)))
}

/// Validates an aggregate without an entity, and removes its derives.
fn check_rootless(item: &mut ItemStruct, args: &Args, errors: &Diagnostics) {
    if !item.generics.params.is_empty() {
        errors.push_spanned(&item.generics, "aggregate roots cannot be generic");
    }
    for derive in item.attrs.extract_if(.., |attribute| attribute.path().is_ident("derive")) {
        let message = "an aggregate with `key` cannot derive traits; it already implements `Clone`, `Copy` and `Debug`";
        errors.push_spanned(derive, message);
    }
    if let Some(column) = args.version.as_ref().or(args.generated.first()) {
        let message = "`version` and `generated` require a row; remove them, or replace `key` with a field such as \
                       `row: order::Model`";
        errors.push_spanned(column, message);
    }
    if let Some(entry) = args.changes.iter().flatten().next() {
        let message = "`changes` requires a row; replace `key` with a field such as `row: order::Model`";
        errors.push_spanned(&entry.field, message);
    }
    if let Some(entry) = args.silent.first() {
        errors.push_spanned(&entry.first, "an aggregate with `key` has no row to change; remove `silent`");
    }
}

/// Returns the struct for which `#[aggregate(root = …)]` on a model is the short form.
fn root_of_model(vis: &Visibility, args: &Args, errors: &Diagnostics) -> Option<ItemStruct> {
    if !args.seen_keys.contains(&"root") {
        errors.push_at(Span::call_site(), "missing `root`: add the name of the type to generate, as in `root = Order`");
    }
    let root = args.root.as_ref()?;
    if SEA_ORM_NAMES.iter().any(|reserved| root == reserved) {
        let message = format!("`root = {root}` conflicts with a type that SeaORM generates; choose another name");
        errors.push_spanned(root, message);
        return None;
    }
    let name = args.name.as_ref().map(syn::LitStr::value).unwrap_or_default();
    let summary = format!("The root of the `{name}` aggregate, which holds its row and unsaved events.");
    errors.ok_or_push(syn::parse2(quote! {
        #[doc = #summary]
        #[doc = ""]
        #[doc = "Generated by `#[aggregate]`. Dereferences to the entity's `Model`."]
        #[derive(::core::clone::Clone, ::core::fmt::Debug)]
        #vis struct #root {
            __outbox_row: Model,
        }
    }))
}

fn require_name(args: &Args, errors: &Diagnostics) {
    if !args.seen_keys.contains(&"name") {
        let message = "missing `name`: add the aggregate type to store with each event, as in `name = \"order\"`";
        errors.push_at(Span::call_site(), message);
    }
}

fn check_names(args: &Args, errors: &Diagnostics) {
    for name in args.name.iter().chain(&args.formerly) {
        names::check_aggregate_name(name, errors);
    }
    if let Some(sequence) = &args.sequence {
        names::check_sequence_name(sequence, errors);
    } else if let Some(second) = args.formerly.get(1) {
        errors.push_spanned(second, "`formerly` can only be repeated with `sequence`; keep only the original name");
    }
    if let Some(name) = &args.name
        && let Some(formerly) = args.formerly.iter().find(|formerly| formerly.value() == name.value())
    {
        errors.push_spanned(
            formerly,
            "`formerly` must differ from `name`; set it to the aggregate's previous name or remove it",
        );
    }
}

fn check_version(field: &Ident, errors: &Diagnostics) -> Option<Version> {
    Some(Version { field: field.clone(), column: names::column_variant(field, errors)? })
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
        let text = source_text(path);
        let variant = segment.ident.clone();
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
        self.entries.push((EventVariant { variant, ty, view: None }, text, list));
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
