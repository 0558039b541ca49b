//! Expands the files in `tests/suites/ui/pass`, and compares a representative few with snapshots.
//!
//! Run `UPDATE_EXPECT=1 cargo test -p outbox-macros` to update `snapshots/`.

#![allow(clippy::expect_used, clippy::panic)]

use std::{fs, path::Path};

use expect_test::expect_file;
use proc_macro2::TokenStream;
use quote::ToTokens as _;
use syn::{Attribute, Item, Meta};

const SNAPSHOTS: [&str; 5] = ["changelog.rs", "children.rs", "event_set.rs", "nested_children.rs", "version.rs"];

#[test]
fn expansions_match_snapshots() {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let inputs = manifest_dir.join("../tests/suites/ui/pass");
    let mut files: Vec<_> = fs::read_dir(&inputs)
        .expect("tests/suites/ui/pass should exist")
        .map(|entry| entry.expect("directory entry should be readable").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .collect();
    files.sort();
    let mut compared = 0;
    for path in files {
        let source = fs::read_to_string(&path).expect("input should be readable");
        let file = syn::parse_file(&source).expect("input should be valid Rust");
        let mut generated = TokenStream::new();
        expand_items(&file.items, &mut generated);
        assert!(!generated.is_empty(), "{} uses no macro", path.display());
        let pretty = prettyplease::unparse(&syn::parse2(generated).expect("expansion should be valid Rust"));
        assert!(!pretty.contains("compile_error"), "{} failed to expand:\n{pretty}", path.display());
        // The default crate path would compile too, so check the generated text.
        let renamed = path.ends_with("crate_override.rs");
        assert!(!renamed || !pretty.contains("outbox_runtime"), "a path ignores `crate = …`:\n{pretty}");
        if let Some(name) = SNAPSHOTS.into_iter().find(|name| path.ends_with(name)) {
            expect_file![manifest_dir.join("snapshots").join(name)].assert_eq(&pretty);
            compared += 1;
        }
    }
    assert_eq!(compared, SNAPSHOTS.len(), "a snapshot has no input file");
}

/// Expands this crate's macros on `items` in source order, recursing into modules.
fn expand_items(items: &[Item], generated: &mut TokenStream) {
    for item in items {
        let attributes = match item {
            Item::Struct(item) => &item.attrs,
            Item::Enum(item) => &item.attrs,
            Item::Mod(item) => {
                let (_, items) = item.content.as_ref().expect("module should be inline");
                expand_items(items, generated);
                continue;
            }
            _ => continue,
        };
        let tokens = item.to_token_stream();
        if has_derive(attributes, "DomainEvent") {
            generated.extend(crate::event::derive(tokens.clone()));
        }
        if has_derive(attributes, "Child") {
            generated.extend(crate::aggregate::derive_child(tokens.clone()));
        }
        if has_derive(attributes, "EventSet") {
            generated.extend(crate::event_set::derive(tokens));
        }
        if let (Some(args), Item::Struct(item)) = (aggregate_args(attributes), item) {
            let mut item = item.clone();
            item.attrs.retain(|attribute| !ends_with(attribute.path(), "aggregate"));
            if item.ident == "Model" {
                // Omit the entity's fields, which the macro passes through unchanged.
                item.fields = syn::Fields::Unit;
            }
            generated.extend(crate::aggregate::attribute(args, &item.to_token_stream()));
        }
    }
}

fn aggregate_args(attributes: &[Attribute]) -> Option<TokenStream> {
    attributes.iter().find_map(|attribute| match &attribute.meta {
        Meta::List(list) if ends_with(&list.path, "aggregate") => Some(list.tokens.clone()),
        _ => None,
    })
}

fn has_derive(attributes: &[Attribute], name: &str) -> bool {
    let mut found = false;
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("derive")) {
        attribute
            .parse_nested_meta(|derive| {
                found |= ends_with(&derive.path, name);
                Ok(())
            })
            .expect("derive list should parse");
    }
    found
}

fn ends_with(path: &syn::Path, name: &str) -> bool {
    path.segments.last().is_some_and(|last| last.ident == name)
}
