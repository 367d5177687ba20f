//! The `#[test]` attribute of the scenarios.
//!
//! It takes the place of the built-in attribute, which would silently drop its function from a
//! binary that has its own runner.

use proc_macro::TokenStream;
use quote::quote;
use syn::{Error, ItemFn, Meta, parse_macro_input};

/// Registers a function with `warren_cluster_tests::runner`.
///
/// | Argument | Meaning |
/// |---|---|
/// | `quick` | `just quick` runs it |
/// | `heavy` | It keeps a CPU busy, or runs a browser |
/// | `alone` | It measures a rate, so no other scenario may run |
///
/// `#[ignore = "needs ..."]` may follow. Other attributes of the built-in runner are errors.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut is_quick = false;
    let mut weight = quote!(Light);
    let parser = syn::meta::parser(|argument| {
        match argument.path.require_ident()?.to_string().as_str() {
            "quick" => is_quick = true,
            "heavy" => weight = quote!(Heavy),
            "alone" => weight = quote!(Alone),
            _ => return Err(argument.error("expected `quick`, `heavy` or `alone`")),
        }
        Ok(())
    });
    parse_macro_input!(arguments with parser);

    let mut function = parse_macro_input!(function as ItemFn);
    let mut ignore_reason = quote!(None);
    let is_for_runner = |meta: &Meta| {
        let path = meta.path();
        path.is_ident("ignore") || path.is_ident("should_panic")
    };
    for attribute in function.attrs.extract_if(.., |it| is_for_runner(&it.meta)) {
        match &attribute.meta {
            Meta::NameValue(ignore) if ignore.path.is_ident("ignore") => {
                let reason = &ignore.value;
                ignore_reason = quote!(Some(#reason));
            }
            other => {
                let message = r#"scenarios support only `#[ignore = "needs ..."]`"#;
                return Error::new_spanned(other, message).to_compile_error().into();
            }
        }
    }

    let name = &function.sig.ident;
    quote! {
        #function

        ::inventory::submit!(::warren_cluster_tests::runner::Scenario {
            path: concat!(module_path!(), "::", stringify!(#name)),
            run: #name,
            weight: ::warren_cluster_tests::runner::Weight::#weight,
            is_quick: #is_quick,
            ignore_reason: #ignore_reason,
        });
    }
    .into()
}
