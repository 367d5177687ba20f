//! The standard gRPC health checking and reflection services. Like `/v1/openapi.json`, they need no
//! authentication.

use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::{ServingStatus, server::health_reporter};
use tonic_reflection::server::Builder;

/// Maximum request size in bytes. A request holds only the name of a service, method or file.
const MAX_REQUEST_BYTES: usize = 4 << 10;

/// Adds both services to `routes`. Health checks report `NOT_SERVING` once `drain` is canceled.
pub(crate) fn mount(routes: Routes, descriptors: &[u8], drain: CancellationToken) -> Routes {
    let (reporter, health) = health_reporter();
    tokio::spawn(async move {
        drain.cancelled().await;
        // The empty name stands for the whole server.
        reporter
            .set_service_status("", ServingStatus::NotServing)
            .await;
    });
    let routes = routes.add_service(health.max_decoding_message_size(MAX_REQUEST_BYTES));

    // Older tools support only v1alpha. A test checks that the descriptors are valid.
    let v1alpha = configure_reflection(descriptors).build_v1alpha();
    let v1 = configure_reflection(descriptors).build_v1();
    match (v1alpha, v1) {
        (Ok(v1alpha), Ok(v1)) => routes
            .add_service(v1alpha.max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(v1.max_decoding_message_size(MAX_REQUEST_BYTES)),
        _ => routes,
    }
}

fn configure_reflection(descriptors: &[u8]) -> Builder<'_> {
    Builder::configure()
        .register_encoded_file_descriptor_set(descriptors)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
