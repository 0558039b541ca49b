//! Checks that the macros do not panic on mutations of the attributes in the UI tests.

#![allow(clippy::expect_used)]

use std::{collections::BTreeMap, fs, path::Path};

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quote::quote;
use syn::{Attribute, Item, Meta};

mod stage_extended {
    use super::*;

    #[test]
    #[ignore = "use `tests/run extended`"]
    fn mutated_inputs_do_not_panic() {
        let mut attributes = BTreeMap::new();
        for directory in ["pass", "fail"] {
            let inputs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/suites/ui").join(directory);
            for entry in fs::read_dir(inputs).expect("UI test directory should exist") {
                let path = entry.expect("directory entry should be readable").path();
                if path.extension().is_some_and(|extension| extension == "rs") {
                    let source = fs::read_to_string(path).expect("input should be readable");
                    collect_attributes(
                        &syn::parse_file(&source).expect("input should be valid Rust").items,
                        &mut attributes,
                    );
                }
            }
        }
        assert!(attributes.len() > 100, "found only {} attributes", attributes.len());
        for ((name, _), args) in attributes {
            for args in mutations(&args) {
                if name == "aggregate" {
                    crate::aggregate::attribute(
                        args.clone(),
                        &quote!(
                            #[sea_orm(table_name = "orders")]
                            pub struct Model {}
                        ),
                    );
                    crate::aggregate::attribute(args.clone(), &quote! { pub struct Order; });
                    crate::aggregate::attribute(args.clone(), &quote! { pub struct Order { row: Model } });
                    crate::aggregate::attribute(quote!(root = Order), &args);
                } else {
                    crate::event::derive(quote!(
                        #[event(#args)]
                        struct OrderPlaced {}
                    ));
                    crate::event::derive(quote!(
                        #[event(type = "a", version = 1)]
                        #[changed(#args)]
                        struct OrderPlaced {}
                    ));
                    crate::event_set::derive(quote!(
                        #[event(#args)]
                        enum OrderEvent {
                            Placed(OrderPlaced),
                        }
                    ));
                    crate::event_set::derive(quote!(enum OrderEvent { #args }));
                }
            }
        }
    }
}

#[test]
fn mutated_fields_do_not_panic() {
    let item = quote! {
        struct Order {
            row: order::Model,
            #[children(order_column = rank, generated(r#type))]
            lines: Vec<Line>,
            #[cfg(test)]
            #[transient]
            cache: Cache,
        }
    };
    for item in mutations(&item) {
        crate::aggregate::attribute(quote!(name = "order"), &item);
        crate::aggregate::derive_child(item);
    }
}

#[test]
fn maximum_version_expands() {
    let expanded = crate::event::derive(quote!(
        #[event(type = "a", version = 65535)]
        #[changed(in = 65535, from = Old)]
        struct OrderPlaced {}
    ));
    assert!(!expanded.to_string().contains("compile_error"), "{expanded}");
}

/// Collects attribute arguments, deduplicated by attribute name and text.
fn collect_attributes(items: &[Item], found: &mut BTreeMap<(String, String), TokenStream>) {
    for item in items {
        let attributes: &[Attribute] = match item {
            Item::Struct(item) => &item.attrs,
            Item::Enum(item) => &item.attrs,
            Item::Mod(item) => {
                collect_attributes(item.content.as_ref().map_or(&[], |(_, items)| items), found);
                continue;
            }
            _ => continue,
        };
        for attribute in attributes {
            if let (Meta::List(list), Some(name)) = (&attribute.meta, attribute.path().get_ident()) {
                found.insert((name.to_string(), list.tokens.to_string()), list.tokens.clone());
            }
        }
    }
}

/// Returns `tokens` and every variant in which the input is truncated or one token is removed, duplicated or wrapped in
/// an invisible group. Recurses into groups.
fn mutations(tokens: &TokenStream) -> Vec<TokenStream> {
    let tokens: Vec<TokenTree> = tokens.clone().into_iter().collect();
    let mut all = vec![tokens.iter().cloned().collect()];
    for (index, token) in tokens.iter().enumerate() {
        let (before, rest) = tokens.split_at(index);
        let after = rest.get(1..).unwrap_or_default();
        let replace_with =
            |middle: &[TokenTree]| before.iter().chain(middle).chain(after).cloned().collect::<TokenStream>();
        all.push(before.iter().cloned().collect());
        all.push(replace_with(&[]));
        all.push(replace_with(&[token.clone(), token.clone()]));
        all.push(replace_with(&[Group::new(Delimiter::None, token.clone().into()).into()]));
        if let TokenTree::Group(group) = token {
            for inner in mutations(&group.stream()) {
                all.push(replace_with(&[Group::new(group.delimiter(), inner).into()]));
            }
        }
    }
    all
}
