//! Several gateways with one store and one config file.

use std::{fs, iter, net::SocketAddr, path::Path};

use tempfile::TempDir;

use crate::{ExtraGateway, Process, Site, rpc::RpcClient};

/// Gateways are numbered from 0. Each has its resource ports on its own loopback address.
#[derive(Debug)]
pub struct Deployment {
    /// Has the first gateway.
    pub site: Site,
    pub others: Vec<ExtraGateway>,
    args: Vec<String>,
    _files: TempDir,
}

impl Deployment {
    /// Starts `count` gateways. `store` is a PostgreSQL URL, and `config` is YAML.
    pub fn start(store: &str, count: usize, config: &str) -> Self {
        let files = tempfile::tempdir().expect("a temporary directory");
        let [key, file] = ["operator.key", "gateway.yaml"]
            .map(|name| files.path().join(name).display().to_string());
        fs::write(&file, config).expect("write temporary file");
        let args = [
            "--store",
            store,
            "--operator-key-file",
            &key,
            "--config",
            &file,
        ];
        let mut deployment = Self {
            site: Site::builder().gateway_args(&args).start(),
            others: Vec::new(),
            args: args.map(String::from).to_vec(),
            _files: files,
        };
        deployment.grow_to(count);
        deployment
    }

    /// Starts gateways until there are `count`.
    pub fn grow_to(&mut self, count: usize) {
        let args: Vec<_> = self.args.iter().map(String::as_str).collect();
        for number in self.others.len() + 2..=count {
            let number = u8::try_from(number).expect("few gateways");
            self.others
                .push(ExtraGateway::start(&self.site, number, &args));
        }
    }

    pub fn processes(&mut self) -> Vec<&mut Process> {
        let others = self.others.iter_mut().map(|other| &mut other.process);
        iter::once(&mut self.site.gateway).chain(others).collect()
    }

    /// Returns the address of each gateway's main port.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let address = |other: &ExtraGateway| {
            other
                .url
                .trim_start_matches("https://")
                .parse()
                .expect("the URL has an IP address")
        };
        iter::once(self.site.listen_addr())
            .chain(self.others.iter().map(address))
            .collect()
    }

    /// Returns an API client for a gateway. Numbers wrap around.
    pub fn client(&self, gateway: usize, token: &str) -> RpcClient {
        let addresses = self.addresses();
        let address = addresses[gateway % addresses.len()];
        RpcClient::to_gateway(address, "127.0.0.1", Path::new(&self.site.ca_path()), token)
    }

    /// Returns the address of a resource's `port` at a gateway.
    pub fn port_address(gateway: usize, port: u16) -> SocketAddr {
        let last = u8::try_from(gateway + 1).expect("few gateways");
        SocketAddr::from(([127, 0, 0, last], port))
    }
}
