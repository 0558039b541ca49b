//! Generates the code that connects `external` steps to registered upcasters.

use proc_macro2::TokenStream;
use quote::quote;

use super::super::{
    check::EventDefinition,
    model::{UpcastStep, Version},
};

/// Returns the `ExternalStep` that produces `new`.
pub(super) fn step(EventDefinition { krate, event_type, .. }: &EventDefinition, new: &Version) -> TokenStream {
    let name = &new.ident;
    let from = new.number - 1;
    quote!(#krate::__private::ExternalStep::new::<#name>(#event_type, #from))
}

/// Implements the trait without which an upcaster from `old` to `new` does not compile.
pub(super) fn marker_impl(event: &EventDefinition, old: &TokenStream, new: &Version) -> Option<TokenStream> {
    let EventDefinition { ident, krate, .. } = event;
    let name = &new.ident;
    let from = new.number - 1;
    let header = if let UpcastStep::Json(_) = new.step.as_ref().filter(|step| step.is_external())? {
        quote!(#krate::event::ExternalFromJson<#from> for #ident)
    } else {
        quote!(#krate::event::ExternalFrom<#old> for #name)
    };
    let step = step(event, new);
    Some(quote! {
        #[automatically_derived]
        impl #header {
            const STEP: #krate::__private::ExternalStep = #step;
        }
    })
}

/// Generates `Payload::external_steps`, unless no such step can lead to `version`.
pub(super) fn steps_method(event: &EventDefinition, version: &Version) -> Option<TokenStream> {
    let krate = &event.krate;
    let mut body = TokenStream::new();
    for new in event.versions.iter().filter(|new| new.number <= version.number) {
        if let Some(UpcastStep::Handwritten(old, _)) = &new.step {
            body.extend(quote!(<#old as #krate::Payload>::external_steps(steps);));
        }
        if new.step.as_ref().is_some_and(UpcastStep::is_external) {
            let step = step(event, new);
            body.extend(quote!(steps.push(#step);));
        }
    }
    (!body.is_empty()).then(|| {
        quote! {
            fn external_steps(steps: &mut ::std::vec::Vec<#krate::__private::ExternalStep>) {
                #body
            }
        }
    })
}
