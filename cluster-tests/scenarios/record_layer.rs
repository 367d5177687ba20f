//! Which TLS record layer protects a tunnel.

use std::{fs, time::Duration};

use warren_testkit::{Site, caller, eventually, target};

/// The record layers that a process selected, according to its debug log.
fn selected_record_layers(log: &str) -> Vec<&'static str> {
    let used = |layer: &&str| {
        let mut fields = log.split("record_layer").skip(1);
        fields.any(|value| value.trim_start_matches(['=', ':', '"']).starts_with(layer))
    };
    ["rustls", "warren"].into_iter().filter(used).collect()
}

#[test]
fn rustls_only_disables_warren_record_layer_and_interoperates() {
    let config = |rustls_only: bool| {
        format!("rustls_only: {rustls_only}\nlog: {{filter: 'info,warren_tunnel=debug'}}\n")
    };
    for (on_gateway, layers) in [(true, ["rustls", "warren"]), (false, ["warren", "rustls"])] {
        let mut site = Site::builder().gateway_config(&config(on_gateway)).start();
        let file = site.path("agent.yaml");
        fs::write(&file, config(!on_gateway)).unwrap();
        site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
        site.wait_for_members(1);
        let echo = site.create_resource("echo", target::echo());
        eventually("data passes through", Duration::from_secs(15), || {
            caller::verify_echo(echo, 1 << 20).ok()
        });
        eventually("each side logs its record layer", Duration::from_secs(15), || {
            let logs = [site.gateway.log(), site.agents[0].process.log()];
            (logs.map(|log| selected_record_layers(&log)) == layers.map(|layer| vec![layer])).then_some(())
        });
    }
}
