//! Attributes that declare the databases and the stage of a test.
//!
//! nextest selects tests by name, so a test of the full tier gets a path segment such as `stage_extended`. A test
//! without such a segment belongs to the default tier.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, format_ident, quote};
use syn::{
    Attribute, Error, Expr, Ident, ItemFn, Meta, Result, Stmt, Token, parse::Parser as _, punctuated::Punctuated,
};

/// The stages that have tests of their own. `tests/scripts/stages.sh` must run each of them.
const STAGES: [&str; 9] =
    ["extended", "kafka", "clusters", "debezium", "search", "browser", "crash_matrix", "mutations", "drills"];

/// Defines one test for each listed database: `sqlite`, `postgres` or `mariadb`.
///
/// The function takes either a `TestDb`, which is a migrated database, or a `Kind`, to create its own. Databases inside
/// the name of a stage are tested only there, as in `#[databases(sqlite, extended(postgres, mariadb))]`. Add
/// `#[ignore = "reason"]` to exclude the SQLite test from plain `cargo test`.
#[proc_macro_attribute]
pub fn databases(arguments: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand_databases(arguments.into(), item.into()).unwrap_or_else(Error::into_compile_error).into()
}

/// Moves a test to a stage of the full tier, as in `#[stage(kafka)]`. Must precede `#[test]` or `#[tokio::test]`.
#[proc_macro_attribute]
pub fn stage(argument: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand_stage(argument.into(), item.into()).unwrap_or_else(Error::into_compile_error).into()
}

fn expand_databases(arguments: TokenStream, item: TokenStream) -> Result<TokenStream> {
    let mut function: ItemFn = syn::parse2(item)?;
    refuse_early_return(&function)?;
    let ignore = take_attribute(&mut function, "ignore").map(Attribute::into_token_stream);
    let mut tests = TokenStream::new();
    for argument in Punctuated::<Meta, Token![,]>::parse_separated_nonempty.parse2(arguments)? {
        let name = argument.path().require_ident()?;
        tests.extend(if let Meta::List(list) = &argument {
            let (segment, ignore) = stage_segment(name)?;
            let databases = list.parse_args_with(Punctuated::<Ident, Token![,]>::parse_separated_nonempty)?;
            let tests = databases.iter().map(|database| database_test(database, Some(ignore.clone())));
            let tests = tests.collect::<Result<TokenStream>>()?;
            quote!(mod #segment { use super::run; #tests })
        } else {
            database_test(name, ignore.clone())?
        });
    }
    let name = &function.sig.ident;
    let run = if function.sig.asyncness.is_none() {
        quote!(super::#name(kind))
    } else if function.sig.inputs.to_token_stream().to_string().ends_with("Kind") {
        quote!(::outbox_test_support::block_on(Box::pin(super::#name(kind))))
    } else {
        quote!(::outbox_test_support::with_database(kind, |db| Box::pin(super::#name(db))))
    };
    Ok(quote! {
        #function
        mod #name {
            fn run(kind: ::outbox_test_support::Kind) { #run; }
            #tests
        }
    })
}

fn database_test(database: &Ident, ignore: Option<TokenStream>) -> Result<TokenStream> {
    let (kind, requirement) = match database.to_string().as_str() {
        "sqlite" => (quote!(Sqlite), None),
        "postgres" => (quote!(Postgres), Some(quote!(#[ignore = "requires PostgreSQL"]))),
        "mariadb" => (quote!(MariaDb), Some(quote!(#[ignore = "requires MariaDB"]))),
        _ => return Err(Error::new(database.span(), "expected `sqlite`, `postgres` or `mariadb`")),
    };
    let ignore = ignore.or(requirement);
    Ok(quote!(#[test] #ignore fn #database() { run(::outbox_test_support::Kind::#kind); }))
}

/// A test that returns early on a database would count as a pass there.
fn refuse_early_return(function: &ItemFn) -> Result<()> {
    for statement in &function.block.stmts {
        if let Stmt::Expr(Expr::If(branch), _) = statement
            && let Some(Stmt::Expr(exit @ Expr::Return(_), _)) = branch.then_branch.stmts.last()
        {
            return Err(Error::new_spanned(exit, "instead of returning early, omit the database from `#[databases]`"));
        }
    }
    Ok(())
}

fn expand_stage(argument: TokenStream, item: TokenStream) -> Result<TokenStream> {
    let (segment, ignore) = stage_segment(&syn::parse2(argument)?)?;
    let mut function: ItemFn = syn::parse2(item)?;
    let ignore = take_attribute(&mut function, "ignore").map_or(ignore, Attribute::into_token_stream);
    let Some(test) = take_attribute(&mut function, "test") else {
        return Err(Error::new_spanned(&function.sig, "`#[stage]` must precede `#[test]` or `#[tokio::test]`"));
    };
    let name = &function.sig.ident;
    let asyncness = function.sig.asyncness;
    let call = if asyncness.is_some() { quote!(Box::pin(super::#name()).await) } else { quote!(super::#name()) };
    Ok(quote!(#function mod #name { #test #ignore #asyncness fn #segment() { let () = #call; } }))
}

/// Returns the path segment of a stage's tests, and the attribute that excludes them from plain `cargo test`.
fn stage_segment(stage: &Ident) -> Result<(Ident, TokenStream)> {
    if !STAGES.iter().any(|known| stage == known) {
        return Err(Error::new(stage.span(), format!("expected one of the stages {}", STAGES.join(", "))));
    }
    let reason = format!("use `tests/run {}`", stage.to_string().replace('_', "-"));
    Ok((format_ident!("stage_{stage}"), quote!(#[ignore = #reason])))
}

fn take_attribute(function: &mut ItemFn, name: &str) -> Option<Attribute> {
    let has_name = |attribute: &Attribute| attribute.path().segments.last().is_some_and(|last| last.ident == name);
    function.attrs.iter().position(has_name).map(|index| function.attrs.remove(index))
}
