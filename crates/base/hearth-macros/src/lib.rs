//! Procedural macros, which `hearth-service` re-exports.
//!
//! This crate does not depend on any service.
//!
//! Entry points: [`macro@boxed`].
//!
//! Invariants: a boxed function behaves like the `async fn` that it was written as. It does nothing until it is polled,
//! and its future owns all arguments.

use proc_macro::TokenStream;
use quote::{ToTokens, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Error, FnArg, ItemFn, Lifetime, Pat, ReturnType, parse_macro_input, parse_quote};

/// Makes a non-generic `async fn` return a boxed `Send` future.
///
/// An `async fn` is compiled, and checked for `Send`, again in every crate that awaits it. A boxed function
/// is compiled once, in its own crate, at the cost of one allocation per call. Use this on large functions
/// that other crates await.
#[proc_macro_attribute]
pub fn boxed(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as syn::parse::Nothing);
    match box_future(parse_macro_input!(item as ItemFn)) {
        Ok(function) => function.into_token_stream().into(),
        Err(error) => error.into_compile_error().into(),
    }
}

/// Rewrites `async fn f(a: &A) -> T { BODY }` to:
///
/// ```text
/// fn f<'boxed>(a: &'boxed A) -> Pin<Box<dyn Future<Output = T> + Send + 'boxed>> {
///     Box::pin(async move { BODY })
/// }
/// ```
fn box_future(mut function: ItemFn) -> syn::Result<ItemFn> {
    let signature = &mut function.sig;
    let was_async = signature.asyncness.take().is_some();
    if !was_async || !signature.generics.params.is_empty() {
        let message = "`boxed` needs an `async fn` without generic parameters; box an inner function instead";
        return Err(Error::new_spanned(&signature.ident, message));
    }

    // Give all borrowed arguments one named lifetime, and collect the arguments' names.
    let mut argument_names = vec![];
    let mut lifetime_namer = LifetimeNamer {
        has_elided_lifetime: false,
    };
    for input in &mut signature.inputs {
        lifetime_namer.visit_fn_arg_mut(input);
        argument_names.push(argument_name(input)?);
    }

    // The future lives as long as the borrowed arguments, if there are any.
    let lifetime = if lifetime_namer.has_elided_lifetime {
        signature.generics = parse_quote!(<'boxed>);
        quote!('boxed)
    } else {
        quote!('static)
    };
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    signature.output = parse_quote! {
        -> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + #lifetime>>
    };

    let body = &function.block.stmts;
    *function.block = parse_quote!({
        Box::pin(async move {
            // An `async` block has no declared type, which `?` in the body needs. This `return` never runs,
            // but it tells the compiler the type.
            if let Some(output) = None::<#output> {
                return output;
            }
            // An `async move` block captures only what it uses, whereas the future of an `async fn` owns all
            // arguments. Mentioning each argument moves it into the block.
            #(let _ = &#argument_names;)*
            #(#body)*
        })
    });
    Ok(function)
}

/// Returns the name of an argument, which may be `self`.
fn argument_name(input: &FnArg) -> syn::Result<syn::Ident> {
    match input {
        FnArg::Receiver(receiver) => Ok(receiver.self_token.into()),
        FnArg::Typed(argument) => match &*argument.pat {
            Pat::Ident(pattern) => Ok(pattern.ident.clone()),
            pattern => Err(Error::new_spanned(
                pattern,
                "`boxed` needs a name for each argument",
            )),
        },
    }
}

/// Replaces the elided lifetimes of arguments with `'boxed`. A reference without a lifetime first gets `'_`,
/// so that `visit_lifetime_mut` handles both ways to elide one.
struct LifetimeNamer {
    has_elided_lifetime: bool,
}

impl VisitMut for LifetimeNamer {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let Some((_, lifetime)) = &mut receiver.reference {
            lifetime.get_or_insert(parse_quote!('_));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert(parse_quote!('_));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('boxed);
            self.has_elided_lifetime = true;
        }
    }

    /// Skips `Fn(&T)` arguments, whose elided lifetimes belong to the closure.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}
}
