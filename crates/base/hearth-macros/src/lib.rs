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

fn box_future(mut function: ItemFn) -> syn::Result<ItemFn> {
    let signature = &mut function.sig;
    if signature.asyncness.take().is_none() || !signature.generics.params.is_empty() {
        let message = "`boxed` needs an `async fn` without generic parameters; box an inner function instead";
        return Err(Error::new_spanned(&signature.ident, message));
    }
    let mut captures = vec![];
    let mut lifetime_namer = LifetimeNamer {
        has_elided_lifetime: false,
    };
    for input in &mut signature.inputs {
        lifetime_namer.visit_fn_arg_mut(input);
        captures.push(match input {
            FnArg::Receiver(receiver) => receiver.self_token.to_token_stream(),
            FnArg::Typed(argument) => match &*argument.pat {
                Pat::Ident(pattern) => pattern.ident.to_token_stream(),
                pattern => {
                    return Err(Error::new_spanned(
                        pattern,
                        "`boxed` needs a name for each argument",
                    ));
                }
            },
        });
    }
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
            // Tells the compiler the block's type before its first `?` or `return`.
            if let Some(output) = None::<#output> {
                return output;
            }
            // An `async move` block would capture only the arguments and fields that it uses.
            #(let _ = &#captures;)*
            #(#body)*
        })
    });
    Ok(function)
}

/// Replaces the elided lifetimes of arguments with `'boxed`.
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
