//! Generates `Aggregate::__write` and `Aggregate::__delete`.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{quote, quote_spanned};

use super::super::check::{Aggregate, RowKind};

pub(super) fn expand(aggregate: &Aggregate) -> TokenStream {
    let krate = &aggregate.krate;
    let runs_hooks = !aggregate.skips_hooks;
    let plain_write = quote! {
        let mut row = row;
        let version_check = Self::__advance_version(&mut row, write)?;
        #krate::__private::write_row(row, write, version_check, #runs_hooks, tx).await
    };
    let (advance_version, (write, delete)) = match &aggregate.row {
        RowKind::Plain => {
            let delete =
                quote!(#krate::__private::delete_row(row, ::core::option::Option::None, #runs_hooks, tx).await);
            (None, (plain_write, delete))
        }
        RowKind::Versioned { field, column } => {
            let (advance_version, delete) = versioned_items(aggregate, field, column);
            (Some(advance_version), (plain_write, delete))
        }
        RowKind::Nested => (None, nested_bodies(aggregate)),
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
        ) -> ::core::result::Result<(Self::Row, Self::Model), #krate::__private::WriteError> {
            #write
        }
        async fn __delete(
            row: Self::Row,
            tx: #krate::__private::ConnectionRef<'_>,
        ) -> ::core::result::Result<u64, #krate::__private::WriteError> {
            #delete
        }
    }
}

/// Returns the method `__advance_version` and the body of `__delete`.
fn versioned_items(aggregate: &Aggregate, field: &Ident, column: &Ident) -> (TokenStream, TokenStream) {
    let Aggregate { module, krate, .. } = aggregate;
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
    let runs_hooks = !aggregate.skips_hooks;
    let delete = quote! {
        let expected = #krate::__private::current_version(#version_ref)?;
        #krate::__private::delete_row(row, ::core::option::Option::Some(#version_matches), #runs_hooks, tx).await
    };
    (advance_version, delete)
}

fn nested_bodies(aggregate: &Aggregate) -> (TokenStream, TokenStream) {
    let Aggregate { module, krate, .. } = aggregate;
    let write = quote! {
        let hooks = #krate::__private::HookConnection::new(tx);
        let conn = &#krate::__private::NoSavepoints::new(&hooks);
        let saved: #module ModelEx = match write {
            #krate::__private::Write::Insert => row.insert(conn).await?,
            #krate::__private::Write::Update => {
                #krate::__private::lock_row(&row, tx).await?;
                // `update` fails on new child rows, whereas `save` inserts them.
                ::core::convert::TryFrom::try_from(row.save(conn).await?)?
            }
        };
        hooks.check_usable().await?;
        let model: #module Model = ::core::convert::From::from(::core::clone::Clone::clone(&saved));
        ::core::result::Result::Ok((::core::convert::From::from(saved), model))
    };
    let delete = quote! {
        let hooks = #krate::__private::HookConnection::new(tx);
        let deleted = row.delete(&#krate::__private::NoSavepoints::new(&hooks)).await?.rows_affected;
        hooks.check_usable().await?;
        ::core::result::Result::Ok(deleted)
    };
    (write, delete)
}
