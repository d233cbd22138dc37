//! `[[listener]]`: the TLS settings, login methods and advertised addresses of specific ports.

use std::net::IpAddr;

use security::{LoginMethod, LoginMethods};
use toml::de::DeValue;

use super::protocols::ADVERTISING;
use crate::schema::section;
use crate::tables::check_name;
use crate::value::host_and_port;
use crate::{
    CertificateUser, ClientCertificates, Config, ConfigError, ConfigValue, Endpoint, Key, Ports,
    ProtocolListener, ProtocolSection, Table, TableKeys, TlsConfig, TlsVersion,
};

section! {
    /// One `[[listener]]`.
    pub struct ListenerConfig in "listener" at ListenerConfig {
        /// Name of the table, for messages. It is required. With `advertised_address`, it must be
        /// the same on all nodes of a cluster.
        pub name: String = String::new(),
        /// Ports to which the table applies. Each must appear in a key such as `mqtt.tls_listen`.
        pub ports: Ports = Ports::default(),
        /// `host:port` at which Kafka, NATS or classic RocketMQ clients reach the only port of this
        /// table. It replaces the protocol's own key and `cluster.client_host`. `${node}` stands
        /// for `node.name`.
        pub advertised_address: String = String::new(),
        /// Ways to log in that these ports accept. Each also needs its own settings, so this list
        /// can only remove methods. Without `anonymous`, local clients must log in too.
        pub login_methods: LoginMethods = LoginMethods::default(),
        /// Replaces `tls.certificates`.
        pub certificates: Vec<String> = Vec::new(),
        /// Replaces `tls.keys`.
        pub keys: Vec<String> = Vec::new(),
        /// Replaces `tls.client_ca_file`.
        pub client_ca_file: String = String::new(),
        /// Replaces `tls.client_certificates`.
        pub client_certificates: ClientCertificates = ClientCertificates::None,
        /// Replaces `tls.crl_files`.
        pub crl_files: Vec<String> = Vec::new(),
        /// Replaces `tls.min_version`.
        pub min_version: TlsVersion = TlsVersion::Tls12,
    }
}

/// The keys that replace those of `[tls]`.
const TLS_KEYS: &[&str] =
    &["certificates", "keys", "client_ca_file", "client_certificates", "crl_files", "min_version"];

impl TableKeys for ListenerConfig {
    const NAME: &'static str = "listener";
    const ABOUT: &'static str = "Each `[[listener]]` table gives ports \
        [their own settings](../guides/security/devices.md#give-listeners-their-own-settings). An \
        omitted TLS key has its value from `[tls]`.";
    const ROWS: &'static [Key<Self>] = Self::KEYS;

    fn name(&self) -> &str {
        &self.name
    }
}

impl ConfigValue for LoginMethods {
    const EXPECTED: &'static str = "a list with one or more of \"anonymous\", \"certificate\", \
        \"builtin\", \"password_file\", \"operator_mode\", \"jwt\", \"http_auth\", \"ldap\" and \"oidc\"";

    fn from_text(text: &str) -> Option<Self> {
        Self::parse(&Vec::from_text(text)?)
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        Self::parse(&Vec::from_toml(value)?)
    }

    fn to_toml(&self) -> String {
        self.names().to_toml()
    }
}

/// A `[[listener]]` table with an advertised address.
#[derive(Debug)]
pub struct AdvertisedListener {
    /// The name of the table.
    pub name: String,
    /// The host and the port.
    pub address: (String, u16),
}

impl Config {
    fn listener_table(&self, port: u16) -> Option<&Table<ListenerConfig>> {
        self.listener_tables.iter().find(|table| table.values.ports.0.contains(&port))
    }

    /// Returns the ports that have a `[[listener]]` table.
    pub fn customized_ports(&self) -> impl Iterator<Item = u16> {
        self.listener_tables.iter().flat_map(|table| &table.values.ports.0).copied()
    }

    /// Returns the table that gives a port its own advertised address, if there is one.
    pub fn advertised_listener(&self, port: u16) -> Option<AdvertisedListener> {
        let table = &self.listener_table(port)?.values;
        let address = host_and_port(&table.advertised_address.replace("${node}", &self.node.name))?;
        Some(AdvertisedListener { name: table.name.clone(), address })
    }

    /// Returns the login methods of a port.
    pub fn login_methods(&self, port: u16) -> LoginMethods {
        self.listener_table(port).map(|table| table.values.login_methods).unwrap_or_default()
    }

    /// Returns the TLS settings of a port.
    pub fn tls_of(&self, port: u16) -> TlsConfig {
        let mut tls = self.tls.clone();
        let Some(table) = self.listener_table(port) else { return tls };

        let listener = &table.values;
        if table.is_set("certificates") {
            tls.certificates.clone_from(&listener.certificates);
        }
        if table.is_set("keys") {
            tls.keys.clone_from(&listener.keys);
        }
        if table.is_set("client_ca_file") {
            tls.client_ca_file.clone_from(&listener.client_ca_file);
        }
        if table.is_set("client_certificates") {
            tls.client_certificates = listener.client_certificates;
        }
        // Revocation lists are invalid without client certificates, so such a port inherits none.
        if table.is_set("crl_files") || tls.client_certificates == ClientCertificates::None {
            tls.crl_files.clone_from(&listener.crl_files);
        }
        if table.is_set("min_version") {
            tls.min_version = listener.min_version;
        }
        tls
    }

    /// Validates the tables. A mistake in one could leave a port less protected than intended.
    pub(crate) fn check_listener_tables(
        &self,
        sections: &[ProtocolSection],
    ) -> Result<(), ConfigError> {
        for (index, table) in self.listener_tables.iter().enumerate() {
            check_name(table, &self.listener_tables[..index])?;
            if table.values.ports.0.is_empty() {
                return Err(table.invalid("ports", "list at least one port"));
            }
            table.values.ports.0.iter().try_for_each(|port| self.check_port(table, *port))?;
            if !table.values.advertised_address.is_empty() {
                self.check_advertised_address(&table.values, sections)
                    .map_err(|message| table.invalid("advertised_address", message))?;
            }
        }
        Ok(())
    }

    fn check_advertised_address(
        &self,
        table: &ListenerConfig,
        sections: &[ProtocolSection],
    ) -> Result<(), String> {
        let [port] = table.ports.0[..] else {
            return Err("an address leads to one port; give each port its own table".to_owned());
        };
        let advertises = |listener: ProtocolListener<'_>| {
            ADVERTISING.contains(&sections[listener.protocol].name)
                && listener.endpoints.0.iter().any(|endpoint| endpoint.port() == port)
        };
        if !self.listeners().any(advertises) {
            let protocols = ADVERTISING.join(", ");
            return Err(format!("it has no effect on port {port}; it applies to {protocols}"));
        }

        let is_reachable = |host: &str| match host.parse::<IpAddr>() {
            Ok(ip) => !ip.is_unspecified(),
            Err(_) => host.chars().all(|letter| letter.is_alphanumeric() || "-_.".contains(letter)),
        };
        match self.advertised_listener(port) {
            Some(AdvertisedListener { address: (host, _), .. }) if is_reachable(&host) => Ok(()),
            Some(_) | None => Err(format!(
                "expected the host:port to which clients connect, found {:?}",
                table.advertised_address
            )),
        }
    }

    /// Checks that a port of `table` is listed only once and has a listener, and that the table's
    /// TLS keys and login methods fit that listener.
    fn check_port(&self, table: &Table<ListenerConfig>, port: u16) -> Result<(), ConfigError> {
        if self.customized_ports().filter(|other| *other == port).count() > 1 {
            return Err(table.invalid("ports", format!("port {port} is listed more than once")));
        }
        // Port 0 stands for a free port or a Unix socket, so it identifies no listener.
        let encryption = if port == 0 { None } else { self.is_port_encrypted(port) };
        let Some(is_encrypted) = encryption else {
            let message =
                format!("no listener has port {port}; add it to a key such as mqtt.listen");
            return Err(table.invalid("ports", message));
        };

        if !is_encrypted {
            table.forbid(TLS_KEYS, &format!("on port {port}, which has no TLS"))?;
        }
        let tls = self.tls_of(port);
        tls.check("listener").map_err(|(key, message)| table.invalid(key, message))?;

        let can_use_certificate = is_encrypted
            && tls.client_certificates != ClientCertificates::None
            && self.security.certificate_user != CertificateUser::None;
        let lists_certificate = table.is_set("login_methods")
            && table.values.login_methods.allows(LoginMethod::Certificate);
        if lists_certificate && !can_use_certificate {
            let message =
                "\"certificate\" requires TLS, client_certificates and security.certificate_user";
            return Err(table.invalid("login_methods", message));
        }
        Ok(())
    }

    /// Returns whether a listener on this port has TLS, or `None` if the port has no listener.
    fn is_port_encrypted(&self, port: u16) -> Option<bool> {
        let protocols =
            self.listeners().flat_map(|ProtocolListener { transport, endpoints, .. }| {
                endpoints
                    .0
                    .iter()
                    .map(Endpoint::port)
                    .map(move |own| (own, transport.is_encrypted()))
            });
        let http = self.http.listen.0.iter().map(|address| (address.port(), false));
        let https = self.http.tls_listen.0.iter().map(|address| (address.port(), true));
        let management = u16::try_from(self.http.management_port).map(|own| (own, false));
        let all = protocols.chain(http).chain(https).chain(management);
        all.filter(|(own, _)| *own == port).map(|(_, is_encrypted)| is_encrypted).max()
    }
}
