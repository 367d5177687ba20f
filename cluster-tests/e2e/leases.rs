//! Load tests of leases with dedicated ports.

use warren_testkit::{Deployment, target};

pub(crate) mod closing;
pub(crate) mod distant_store;
mod rest_client;
pub(crate) mod soak;

/// Starts two gateways on `store`, and one agent. Also returns the name of a resource to lease.
fn start_deployment(store: &str) -> (Deployment, String) {
    let mut deployment = Deployment::start(store, 2, "ingress: {dedicated_ports: 10000-14999}");
    let site = &mut deployment.site;
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    site.create_token_resource("echo", target::echo());

    let group = &site.run_json(&["groups", "list"])["groups"][0]["id"];
    let resource = format!("{}/echo", group.as_str().expect("a group ID"));
    (deployment, resource)
}
