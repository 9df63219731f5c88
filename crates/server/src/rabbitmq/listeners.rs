//! The ports of AMQP, the management API and the metrics.

use std::net::IpAddr;

use super::Translation;
use super::keys::Key;
use crate::gateways::Endpoint;
use crate::protocols::Protocol;
use crate::settings::Settings;

/// A port, its IP address unless that is `bind`, and what has asked for it.
type Address = (u16, Option<IpAddr>, String);

impl Translation<'_> {
    /// `logs_in` says whether the certificate of an AMQP client is a login.
    pub(super) fn listeners(&mut self, logs_in: bool) -> Result<(), String> {
        let [plain, secure] = ["listeners.tcp", "listeners.ssl"].map(|prefix| self.keys.take_all(prefix));
        if let Some(key) = plain.first() {
            self.listen(Protocol::Amqp, addresses(&plain)?, &key.to_string());
            self.result.restricts_access |= self.settings.amqp_port.is_none();
        }
        let secure = addresses(&secure)?;
        if !secure.is_empty() {
            self.listen_with_tls(Protocol::Amqp, secure, "ssl_options", logs_in)?;
        }
        self.management()?;
        self.prometheus()
    }

    fn management(&mut self) -> Result<(), String> {
        if !self.has_plugin("_management") {
            self.listen(
                Protocol::Web,
                Vec::new(),
                "the list of plugins without rabbitmq_management",
            );
            return Ok(());
        }
        let is_secure = self.keys.take_bool("management.listener.ssl")? == Some(true);
        let (mut plain, mut has_tls) = (self.address("management.tcp", 15672)?, false);
        if !is_secure {
            plain = plain.or(self.address("management.listener", 15672)?);
        } else if let Some(address) = self.address("management.listener", 15671)? {
            self.listen_with_tls(
                Protocol::Web,
                vec![address],
                "management.listener.ssl_opts",
                false,
            )?;
            has_tls = true;
        }
        if let Some(address) = self.address("management.ssl", 15671)? {
            self.listen_with_tls(Protocol::Web, vec![address], "management.ssl", false)?;
            has_tls = true;
        }
        if plain.is_some() || has_tls {
            self.listen(
                Protocol::Web,
                Vec::from_iter(plain),
                "a management listener with TLS only",
            );
            self.result.restricts_access |= self.settings.web_port.is_none();
        }
        let origins = self.keys.take_all("management.cors.allow_origins");
        for key in origins.into_iter().filter(|key| key.value != "none") {
            match key.value.contains("://") {
                true => self.settings.web_origin.get_or_insert_default().push(key.value),
                false => self
                    .result
                    .warnings
                    .push(format!("{key} is ignored: list each origin as a URL")),
            }
        }
        Ok(())
    }

    fn prometheus(&mut self) -> Result<(), String> {
        let protocol = Protocol::RabbitmqMetrics;
        self.result.metrics_need_login =
            self.keys.take_bool("prometheus.authentication.enabled")? == Some(true);
        if !self.has_plugin("_prometheus") {
            self.listen(
                protocol,
                Vec::new(),
                "the list of plugins without rabbitmq_prometheus",
            );
            return Ok(());
        }
        let address = self.address("prometheus.tcp", 15692)?;
        let secure = self.address("prometheus.ssl", 15691)?;
        if let Some(none) = self
            .keys
            .take("prometheus.tcp.listener")
            .or(self.keys.take("prometheus.tcp"))
        {
            self.listen(protocol, Vec::new(), &none.to_string());
        } else if let Some(address) = address {
            self.listen(protocol, vec![address], "");
        } else if secure.is_some() {
            self.listen(protocol, Vec::new(), "a listener for metrics with TLS only");
        }
        if let Some(address) = secure {
            self.listen_with_tls(protocol, vec![address], "prometheus.ssl", false)?;
        }
        if let Some(key) = self.keys.take("prometheus.return_per_object_metrics")
            && self.may_set("rabbitmq-metrics-per-object", &key)
        {
            self.settings.rabbitmq_metrics_per_object = Some(key.parse("true or false")?);
        }
        Ok(())
    }

    /// Without a list, all plugins count as enabled. `rabbitmq_shovel_management` implies `rabbitmq_management`.
    fn has_plugin(&self, ending: &str) -> bool {
        let plugins = self.plugins.as_ref();
        plugins.is_none_or(|all| all.iter().any(|name| name.ends_with(ending)))
    }

    /// From `PREFIX.port` and `PREFIX.ip`, if the prefix has either or a certificate.
    fn address(&mut self, prefix: &str, default_port: u16) -> Result<Option<Address>, String> {
        let [port, ip] = ["port", "ip"].map(|name| self.keys.take(&format!("{prefix}.{name}")));
        let certificate = self.keys.get(&format!("{prefix}.certfile"));
        let Some(source) = port.as_ref().or(ip.as_ref()).or(certificate).map(Key::to_string) else {
            return Ok(None);
        };
        let port = port.map_or(Ok(default_port), |key| key.parse("a port"))?;
        let ip = ip.map(|key| ip_address(&key, &key.value)).transpose()?;
        Ok(Some((port, ip.flatten(), source)))
    }

    /// Replaces the protocol's listener without TLS. If there are no addresses, `closed_by` closes it even against a flag.
    fn listen(&mut self, protocol: Protocol, mut addresses: Vec<Address>, closed_by: &str) {
        let name = protocol.row().setting();
        let setting: fn(&mut Settings) -> &mut Option<u16> = match protocol {
            Protocol::Amqp => |it| &mut it.amqp_port,
            Protocol::Web => |it| &mut it.web_port,
            _ => |it| &mut it.rabbitmq_metrics_port,
        };
        let configured = setting(self.settings).take();
        self.result.lacks_metrics_port |= protocol == Protocol::RabbitmqMetrics;
        match addresses.first_mut() {
            None => self.result.warnings.push(format!("{closed_by} turns {name} off")),
            Some((port, _, source)) => {
                if configured != Some(*port) && !self.may_set(&name, source) {
                    *port = configured.unwrap_or(*port);
                }
            }
        }
        for (port, ip, _) in addresses {
            match (setting(self.settings), ip) {
                (setting @ None, None) => *setting = Some(port),
                _ => self.result.endpoints.push(Endpoint {
                    ip,
                    ..Endpoint::new(protocol, port)
                }),
            }
        }
    }

    fn listen_with_tls(
        &mut self,
        protocol: Protocol,
        addresses: Vec<Address>,
        prefix: &str,
        logs_in: bool,
    ) -> Result<(), String> {
        let tls = self.tls(prefix, logs_in)?;
        let endpoint = |(port, ip, _)| Endpoint {
            ip,
            tls: Some(tls.clone()),
            ..Endpoint::new(protocol, port)
        };
        self.result.endpoints.extend(addresses.into_iter().map(endpoint));
        Ok(())
    }
}

/// Parses values such as `5672`, `127.0.0.1:5672` and `::1:5672`. One `none` stands for no address at all.
fn addresses(keys: &[Key]) -> Result<Vec<Address>, String> {
    let mut addresses: Vec<Address> = Vec::new();
    for key in keys {
        if key.value == "none" {
            return Ok(Vec::new());
        }
        let (ip, port) = key.value.rsplit_once(':').unwrap_or(("auto", &key.value));
        let port = port
            .parse()
            .map_err(|_| key.invalid("a port, or an IP address with a port"))?;
        let ip = ip_address(key, ip)?;
        if !addresses.iter().any(|known| (known.0, known.1) == (port, ip)) {
            addresses.push((port, ip, key.to_string()));
        }
    }
    Ok(addresses)
}

/// None for all interfaces, which leaves the choice to `bind`.
fn ip_address(key: &Key, text: &str) -> Result<Option<IpAddr>, String> {
    match quorate_values::ip_address(text) {
        _ if text == "auto" => Ok(None),
        Ok(ip) => Ok(Some(ip).filter(|ip| !ip.is_unspecified())),
        Err(problem) => Err(format!("{key}: {problem}")),
    }
}
