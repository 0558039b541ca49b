//! Generates `Aggregate::__write` and `Aggregate::__delete`.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};

use super::{
    super::check::{Aggregate, Version},
    nested,
};

pub(super) fn expand(aggregate: &Aggregate) -> TokenStream {
    let krate = &aggregate.krate;
    let runs_hooks = !aggregate.skips_hooks;
    let (advance_version, current_version) =
        aggregate.version.as_ref().map(|version| versioned_items(aggregate, version)).unzip();
    let current_version = current_version.unwrap_or_else(|| quote!(::core::option::Option::None));
    let (write, delete) = if aggregate.nested.is_some() {
        nested_bodies(aggregate)
    } else {
        (
            quote!(#krate::__private::write_row(row, write, version_check, #runs_hooks, tx).await),
            quote!(#krate::__private::delete_row(row, version_check, #runs_hooks, tx).await),
        )
    };
    let skips_hooks = aggregate.skips_hooks.then(|| {
        quote!(
            const __SKIPS_HOOKS: bool = true;
        )
    });
    quote! {
        #skips_hooks
        #advance_version
        async fn __write(
            row: Self::Row,
            write: #krate::__private::Write,
            tx: #krate::__private::ConnectionRef<'_>,
        ) -> ::core::result::Result<(Self::Row, Self::SavedModel), #krate::__private::WriteError> {
            let mut row = row;
            let version_check = Self::__advance_version(&mut row, write)?;
            #write
        }
        async fn __delete(
            row: Self::Row,
            tx: #krate::__private::ConnectionRef<'_>,
        ) -> ::core::result::Result<u64, #krate::__private::WriteError> {
            let version_check = #current_version;
            #delete
        }
    }
}

/// Returns the method `__advance_version`, and an expression for the version check of `__delete`.
fn versioned_items(aggregate: &Aggregate, version: &Version) -> (TokenStream, TokenStream) {
    let Aggregate { module, krate, .. } = aggregate;
    let Version { field, column } = version;
    // Use the span of the `version` argument, so that a non-integer column is reported there.
    let span = Span::call_site().located_at(field.span());
    let version_mut = quote_spanned!(span=> &mut row.#field);
    let version_ref = quote_spanned!(span=> &row.#field);
    let version_matches =
        quote!(<#module Column as #krate::__private::ColumnTrait>::eq(&#module Column::#column, expected));
    let advance_version = quote! {
        fn __advance_version(
            row: &mut Self::Row,
            write: #krate::__private::Write,
        ) -> ::core::result::Result<#krate::__private::VersionCheck, #krate::__private::WriteError> {
            let expected = #krate::__private::next_version(#version_mut, write)?;
            ::core::result::Result::Ok(::core::option::Option::Some(#version_matches))
        }
    };
    let current_version = quote!({
        let expected = #krate::__private::current_version(#version_ref)?;
        ::core::option::Option::Some(#version_matches)
    });
    (advance_version, current_version)
}

/// Returns the bodies of `__write` and `__delete`, which lock the root's row before they access a child.
fn nested_bodies(aggregate: &Aggregate) -> (TokenStream, TokenStream) {
    let krate = &aggregate.krate;
    let (insert, update) = (nested::insert(aggregate), nested::update(aggregate));
    let is_unversioned = aggregate.version.is_none();
    let reads_latest = if is_unversioned { quote!(write == #krate::__private::Write::Update) } else { quote!(false) };
    let write = quote! {
        let hooks = #krate::__private::HookConnection::new(tx);
        let conn = &#krate::__private::NoSavepoints::new(&hooks, #reads_latest);
        let saved: Self::SavedModel = match write {
            #krate::__private::Write::Insert => #insert,
            #krate::__private::Write::Update => {
                #krate::__private::lock_row(&row, version_check, tx).await?;
                #update
            }
        };
        hooks.check_usable().await?;
        let row: Self::Row = ::core::convert::From::from(::core::clone::Clone::clone(&saved));
        ::core::result::Result::Ok((row, saved))
    };
    let delete_rows = nested::delete_listed(aggregate).unwrap_or_else(|| quote!(row.delete(conn).await?));
    let delete = quote! {
        let __locked = #krate::__private::lock_row(&row, version_check, tx).await?;
        let hooks = #krate::__private::HookConnection::new(tx);
        let conn = &#krate::__private::NoSavepoints::new(&hooks, #is_unversioned);
        let deleted = #delete_rows.rows_affected;
        hooks.check_usable().await?;
        ::core::result::Result::Ok(deleted)
    };
    (write, delete)
}
