//! Additional gateways for tests with several gateways.

use crate::{LaunchEnv, Process, RestClient, Site};

/// An additional gateway that shares a site's store. Its resource ports use a separate loopback
/// address.
#[derive(Debug)]
pub struct ExtraGateway {
    pub process: Process,
    /// The URL for agents and for the CLI.
    pub url: String,
    /// The first admin's connection to this gateway.
    pub api: RestClient,
    name: String,
    args: Vec<String>,
}

impl ExtraGateway {
    /// Starts a gateway whose resource ports are on `127.0.0.<number>`. `shared_args` are the flags
    /// common to all gateways of the store.
    pub fn start(site: &Site, number: u8, shared_args: &[&str]) -> Self {
        Self::start_in(site, number, shared_args, &LaunchEnv::default())
    }

    /// Like [`Self::start`], in another environment.
    pub fn start_in(site: &Site, number: u8, shared_args: &[&str], env: &LaunchEnv) -> Self {
        let name = format!("gateway-{number}");
        let dir = site.path(&name);
        let data = dir.join("data").display().to_string();
        let host = format!("127.0.0.{number}");
        // After a restart, agents must find the gateway at the same address.
        let listen = crate::ports::reserve().to_string();
        let own = [
            "gateway",
            "--listen",
            &listen,
            "--metrics",
            "127.0.0.1:0",
            "--ingress-host",
            &host,
        ];
        let data_args = ["--data-dir", &data];
        let own = own.iter().chain(shared_args).chain(&data_args);
        let args: Vec<String> = own.map(ToString::to_string).collect();
        let mut process = Process::start(&name, &dir, &args, env);
        let ready = process.wait_ready();
        let url = ready["url"]
            .as_str()
            .expect("ready file has the gateway's URL")
            .to_owned();
        let api = site.rest_client(&ready);
        Self {
            process,
            url,
            api,
            name,
            args,
        }
    }

    pub fn restart(&mut self, site: &Site) {
        self.process = Process::start(
            &self.name,
            &site.path(&self.name),
            &self.args,
            &LaunchEnv::default(),
        );
        self.process.wait_ready();
    }
}
