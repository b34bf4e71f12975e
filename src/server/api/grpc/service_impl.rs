//! [`service_impl`], which the services of this directory use in place of `#[async_trait]`.

/// Implements one of tonic's generated service traits. Associated types come before the methods.
/// The `impl` needs a doc comment, without which rustfmt would skip it.
///
/// `#[async_trait]` gives every method lifetime bounds. Under those, rustc cannot reuse its proof
/// that a member's state is `Send`, and repeats it for each service. This macro has the same
/// effect, but puts the bodies into methods without bounds.
macro_rules! service_impl {
    (#[$doc:meta] impl $($service:ident)::+ for $server:ty {
        $(type $name:ident = $type:ty;)*
        $($(#[$attribute:meta])*
        async fn $method:ident(&$this:ident, $request:tt: $input:ty $(,)?) -> $output:ty $body:block)*
    }) => {
        const _: () = {
            use futures_util::future::BoxFuture;

            trait Bodies {
                $(fn $method(&self, request: $input) -> BoxFuture<'_, $output>;)*
            }

            impl Bodies for $server {
                $($(#[$attribute])*
                fn $method(&$this, request: $input) -> BoxFuture<'_, $output> {
                    Box::pin(async move {
                        let $request = request;
                        let response: $output = $body;
                        response
                    })
                })*
            }

            #[$doc]
            impl $($service)::+ for $server {
                $(type $name = $type;)*
                $(fn $method<'a: 'call, 'call>(&'a self, request: $input) -> BoxFuture<'call, $output> {
                    Bodies::$method(self, request)
                })*
            }
        };
    };
}

pub(super) use service_impl;
