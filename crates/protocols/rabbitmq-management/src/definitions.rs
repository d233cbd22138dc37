//! Imports and exports RabbitMQ's definitions file.
//!
//! An import continues after an object fails, and reports it. Importing a file again is harmless.

use std::collections::{BTreeSet, HashSet};

use admin_api::{DEFINITION_SECTIONS, ImportProblem, ImportReport, User};
use amqp::rules::RABBITMQ_VERSION;
use broker_api::PolicyKind;
use security::{Credential, DEFAULT_TENANT};
use serde_json::{Value, json};

use crate::access::{self, Owner};
use crate::admin::{Admin, GLOBAL, required, text};
use crate::backend::{ApiError, ApiResult};
use crate::connection::Connection;
use crate::listing::{select_columns, yield_now};
use crate::topology::{self, Ends};
use crate::{permissions, policies};

/// An expression that matches no routing key.
const NO_KEY: &str = "^(?!.*)";

/// Maximum number of skipped objects, and of failed ones, that a report lists.
const PROBLEMS_MAX: usize = 1_000;
/// Maximum length of a name or a reason in a report, in bytes.
const TEXT_BYTES_MAX: usize = 512;

fn shorten(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

/// One list of a report.
#[derive(Default)]
struct Problems {
    listed: Vec<ImportProblem>,
    unlisted: usize,
}

impl Problems {
    fn add(&mut self, section: &str, vhost: &str, item: &Value, reason: &str) {
        if self.listed.len() == PROBLEMS_MAX {
            self.unlisted += 1;
            return;
        }
        let [section, vhost, name, reason] = [section, vhost, &name_of(item), reason].map(shorten);
        self.listed.push(ImportProblem { section, vhost, name, reason });
    }

    fn finish(mut self) -> Vec<ImportProblem> {
        if self.unlisted > 0 {
            let reason =
                format!("{} more; `robust-ctl definitions import` lists all", self.unlisted);
            self.listed.push(ImportProblem {
                section: String::new(),
                vhost: String::new(),
                name: String::new(),
                reason,
            });
        }
        self.listed
    }
}

/// The state of one import.
struct Import<'a> {
    admin: Admin<'a>,
    caller: String,
    /// The connection of the last successful declaration.
    connection: Option<Connection>,
    /// Why the current object, or parts of it, were left out. `import` reports them.
    skip_reasons: Vec<String>,
}

/// Checks the structure of a definitions file, but not its objects.
///
/// # Errors
///
/// Returns 400 unless the file is an object whose known sections are arrays.
pub fn check_definitions(file: &Value) -> Result<(), ApiError> {
    let is_malformed = |name: &&str| !file[*name].is_array() && !file[*name].is_null();
    match DEFINITION_SECTIONS.into_iter().find(is_malformed) {
        Some(name) => Err(ApiError::invalid(format!("the section {name} must be a JSON array"))),
        None if file.is_object() => Ok(()),
        None => Err(ApiError::invalid("definitions must be a JSON object")),
    }
}

/// Returns the known sections in the order of their import, followed by the file's other sections.
fn section_names(file: &Value) -> Vec<&str> {
    let sections = file.as_object().into_iter().flat_map(serde_json::Map::keys);
    let others = sections.map(String::as_str).filter(|name| !DEFINITION_SECTIONS.contains(name));
    DEFINITION_SECTIONS.into_iter().chain(others).collect()
}

/// Imports definitions. `into` replaces the virtual hosts of all objects.
pub(crate) async fn import(
    admin: Admin<'_>,
    into: Option<&str>,
    file: &Value,
) -> ApiResult<ImportReport> {
    check_definitions(file)?;
    let caller = admin.whoami().await?.user;
    let mut import = Import { admin, caller, connection: None, skip_reasons: Vec::new() };

    let mut report = ImportReport::default();
    let mut skipped = Problems::default();
    let mut failed = Problems::default();
    // If a server error keeps the settings of a virtual host from being stored, its queues must
    // wait for a later import too. Declared now, they would keep the wrong default type.
    let mut failed_vhosts = BTreeSet::new();
    for section in section_names(file) {
        for item in file[section].as_array().into_iter().flatten() {
            // Other requests share this thread.
            yield_now().await;

            let vhost = into.or(item["vhost"].as_str());
            let target = vhost.unwrap_or(DEFAULT_TENANT);
            let outcome = if section == "queues" && failed_vhosts.contains(target) {
                Err(ApiError::invalid("the settings of its virtual host were not imported"))
            } else {
                import.item(section, target, item).await
            };
            if section == "vhosts" && outcome.as_ref().is_err_and(|error| error.status >= 500) {
                failed_vhosts.insert(text(item, "name"));
            }

            let vhost = vhost.unwrap_or_default();
            // `Import::item` has noted a reason for each part that it left out.
            for reason in import.skip_reasons.drain(..) {
                skipped.add(section, vhost, item, &reason);
            }
            match outcome {
                Ok(true) => *report.imported.entry(section.to_owned()).or_default() += 1,
                Ok(false) => {} // The object was skipped.
                Err(error) => failed.add(section, vhost, item, &error.reason),
            }
        }
    }

    Ok(ImportReport { skipped: skipped.finish(), failed: failed.finish(), ..report })
}

/// Imports a topic permission. If it is rejected, the user is denied every key of its exchange, so
/// that the user's other permissions do not apply without the restriction.
async fn import_topic_permission(
    admin: Admin<'_>,
    vhost: &str,
    name: &str,
    item: &Value,
) -> ApiResult<()> {
    let Err(mut error) = permissions::put_topic(admin.at(vhost, name), item).await else {
        return Ok(());
    };
    let nothing = json!({ "exchange": item["exchange"], "write": NO_KEY, "read": NO_KEY });
    if permissions::put_topic(admin.at(vhost, name), &nothing).await.is_ok() {
        error.reason.push_str("; the user is denied all keys of this exchange instead");
    }
    Err(error)
}

/// Returns a queue whose `x-queue-type` argument is its `type`, unless it has that argument or is
/// classic without it.
async fn with_type_argument(admin: Admin<'_>, vhost: &str, queue: &Value) -> Value {
    let mut queue = queue.clone();
    let kind = text(&queue, "type").to_owned();
    let is_implied = kind == "classic"
        && access::vhost_definition(admin, vhost)
            .await
            .is_ok_and(|definition| definition["default_queue_type"] == kind);

    if !kind.is_empty()
        && !is_implied
        && let Some(fields) = queue.as_object_mut()
        && let Some(arguments) =
            fields.entry("arguments").or_insert_with(|| json!({})).as_object_mut()
    {
        arguments.entry("x-queue-type").or_insert_with(|| kind.into());
    }
    queue
}

fn name_of(item: &Value) -> String {
    let fields = ["name", "user", "exchange", "source", "destination", "routing_key"];
    let parts: Vec<_> =
        fields.iter().filter_map(|field| item[field].as_str().map(shorten)).collect();
    parts.join(" ")
}

impl Import<'_> {
    /// Records why an object is not imported. Returns `false`, as the result of its import.
    fn skip(&mut self, reason: impl Into<String>) -> bool {
        self.skip_reasons.push(reason.into());
        false
    }

    /// Imports one object. Returns `false` if it was skipped.
    async fn item(&mut self, section: &str, vhost: &str, item: &Value) -> ApiResult<bool> {
        // Reject a long name, because each of the object's requests repeats the virtual host.
        amqp::admin::short(vhost)?;
        let admin = self.admin;
        let name = text(item, "name");
        let user = text(item, "user");

        match (section, text(item, "component")) {
            ("vhosts", _) => drop(access::put_vhost(admin, name, item).await?),
            ("users", _) => return self.user(name, item).await,
            // `Self::user` skips a guest with the default password, so its permissions are skipped
            // too.
            ("permissions" | "topic_permissions", _)
                if user == "guest" && access::user(admin, user).await.is_err() =>
            {
                return Ok(self.skip("the user guest was not imported"));
            }
            ("permissions", _) => drop(permissions::set(admin.at(vhost, user), Some(item)).await?),
            ("topic_permissions", _) => import_topic_permission(admin, vhost, user, item).await?,
            ("policies", _) => return self.policy(PolicyKind::User, vhost, name, item).await,
            ("parameters", "operator_policy") => {
                return self.policy(PolicyKind::Operator, vhost, name, &item["value"]).await;
            }
            ("parameters", "vhost-limits") => {
                return Ok(self.limits(Owner::Vhost, vhost, &item["value"]).await);
            }
            ("parameters", "shovel") => {
                return Ok(self.skip("shovels are not supported; configure an AMQP connector"));
            }
            ("parameters", component) => {
                return Ok(self.skip(format!("the component {component} is not supported")));
            }
            ("exchanges", _) if name.is_empty() || name.starts_with("amq.") => {
                return Ok(self.skip("names that start with amq. are reserved"));
            }
            ("exchanges" | "queues" | "bindings", _) => self.declare(section, vhost, item).await?,
            // These only identify the exporting cluster.
            ("global_parameters", _)
                if name == "internal_cluster_id" || item["value"] == json!([]) =>
            {
                return Ok(false);
            }
            _ => return Ok(self.skip(format!("{} are not supported", shorten(section)))),
        }
        Ok(true)
    }

    /// Declares an exchange, a queue or a binding. The connection is reused only after a success.
    async fn declare(&mut self, section: &str, vhost: &str, item: &Value) -> ApiResult<()> {
        let connection = match self.connection.take() {
            Some(connection) if connection.vhost == vhost => connection,
            Some(_) | None => Connection::open(self.admin, vhost).await?,
        };

        match section {
            "exchanges" => {
                topology::declare_exchange(&connection, text(item, "name"), item).await?
            }
            "queues" => {
                let queue = with_type_argument(self.admin, vhost, item).await;
                topology::declare_queue(&connection, text(item, "name"), &queue).await?
            }
            _ => {
                let kind = required(item, "destination_type")?;
                let name = required(item, "destination")?;
                topology::bind(&connection, required(item, "source")?, kind, name, item).await?;
            }
        }

        self.connection = Some(connection);
        Ok(())
    }

    /// Imports a user with its limits. Returns `false` if it was skipped.
    async fn user(&mut self, name: &str, item: &Value) -> ApiResult<bool> {
        let is_anonymous = self.caller.is_empty();
        if is_anonymous {
            return Err(ApiError::invalid(
                "create an administrator with `robust-ctl setup`, and import again",
            ));
        }
        if name == self.caller {
            return Ok(self.skip("the user who imports keeps the current password and roles"));
        }

        let mut item = item.clone();
        // An export has an empty hash for every user, which must not remove the passwords.
        if item["password_hash"] == "" {
            item["password_hash"] = Value::Null;
        }
        let hash = match access::password_hash(&item) {
            Ok(hash) => hash,
            Err(error) => {
                // The user is still imported, without the unusable hash.
                item["password_hash"] = Value::Null;
                self.skip_reasons.push(format!("the password: {}", error.reason));
                None
            }
        };

        // Skip the default login, which RabbitMQ accepts only from localhost.
        let credential = hash.and_then(|hash| Credential::imported(&hash));
        let has_default_password = item["password"] == "guest"
            || credential.is_some_and(|credential| credential.is_password(b"guest"));
        if name == "guest" && has_default_password {
            return Ok(self.skip("guest has the default password, which everybody knows"));
        }
        self.store_user(name, &item).await
    }

    /// Stores a user and its limits, and reports it as imported.
    async fn store_user(&mut self, name: &str, item: &Value) -> ApiResult<bool> {
        access::put_user(self.admin, name, item).await?;
        self.limits(Owner::User, name, &item["limits"]).await;
        Ok(true)
    }

    /// Sets the supported limits. Returns `true` if there was one.
    async fn limits(&mut self, owner: Owner, name: &str, limits: &Value) -> bool {
        let mut is_set = false;
        for (limit, value) in limits.as_object().into_iter().flatten() {
            match access::set_limit(self.admin, owner, name, limit, &json!({ "value": value }))
                .await
            {
                Ok(()) => is_set = true,
                Err(error) => self.skip_reasons.push(shorten(&error.reason)),
            }
        }
        is_set
    }

    /// Imports a policy without its unsupported keys.
    async fn policy(
        &mut self,
        kind: PolicyKind,
        vhost: &str,
        name: &str,
        item: &Value,
    ) -> ApiResult<bool> {
        let mut item = item.clone();
        if let Some(definition) = item.get_mut("definition").and_then(Value::as_object_mut) {
            definition.retain(|key, _| {
                let Err(reason) = amqp::check_policy_key(key, kind) else { return true };
                self.skip_reasons.push(reason);
                false
            });
        }
        policies::put(self.admin.at(vhost, name), kind, &item).await.map(|_| true)
    }
}

/// Exports one virtual host, or else everything. Users have no password hashes.
pub(crate) async fn export(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Value> {
    // The export of one virtual host does not name it in each object.
    let fields = |items: Vec<Value>, columns: &str| -> Vec<Value> {
        let columns = if only.is_some() { columns.to_owned() } else { format!("vhost,{columns}") };
        items.into_iter().map(|item| select_columns(item, Some(&columns))).collect()
    };

    let Declarations { queues, exchanges, bindings } = declarations(admin, only).await?;
    let parameters = parameters(admin, only).await?;
    let node = admin.0.state().node;
    let mut file = json!({
        "rabbit_version": RABBITMQ_VERSION,
        "rabbitmq_version": RABBITMQ_VERSION,
        "product_name": "RobustMQ",
        "product_version": node.version,
        "queues": fields(queues, "name,type,durable,auto_delete,arguments"),
        "exchanges": fields(exchanges, "name,type,durable,auto_delete,internal,arguments"),
        "bindings": fields(bindings, "source,destination,destination_type,routing_key,arguments"),
        "policies": fields(policies::list(admin, PolicyKind::User, only).await?, "name,pattern,apply-to,priority,definition"),
    });

    if let Some(vhost) = only {
        let definition = access::vhost_definition(admin, vhost).await?;
        let limits = parameters.iter().find(|item| item["component"] == "vhost-limits");
        file["rabbitmq_definition_format"] = "single_virtual_host".into();
        file["original_vhost_name"] = vhost.into();
        file["explanation"] = format!("Definitions of virtual host '{vhost}'").into();
        file["metadata"] = definition["metadata"].clone();
        file["description"] = definition["description"].clone();
        file["limits"] = limits.map_or_else(|| json!({}), |item| item["value"].clone());
    } else {
        file["rabbitmq_definition_format"] = "cluster".into();
        file["original_cluster_name"] = node.cluster_name().into();
        file["explanation"] = format!("Definitions of cluster '{}'", node.cluster_name()).into();
        export_users(admin, &mut file).await?;

        let mut vhosts = Vec::new();
        for name in admin.vhosts(None).await? {
            vhosts.push(access::vhost_definition(admin, &name).await?);
        }
        file["vhosts"] = vhosts.into();
        file["global_parameters"] = json!([]);
    }

    file["parameters"] = fields(parameters, "component,name,value").into();
    Ok(file)
}

/// Lists the operator policies and the limits of one virtual host or of all as RabbitMQ's
/// parameters, as far as the caller can read them.
pub(crate) async fn parameters(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Vec<Value>> {
    let mut parameters = Vec::new();
    if admin.can_describe("policies").await? {
        for policy in policies::list(admin, PolicyKind::Operator, only).await? {
            let value =
                select_columns(policy.clone(), Some("pattern,apply-to,priority,definition"));
            parameters.push(json!({
                "component": "operator_policy", "vhost": policy["vhost"], "name": policy["name"],
                "value": value,
            }));
        }
    }

    if admin.can_describe("quotas").await? {
        for limits in access::limits(admin, Owner::Vhost, only).await? {
            parameters.push(json!({
                "component": "vhost-limits", "vhost": limits["vhost"], "name": "limits",
                "value": limits["value"],
            }));
        }
    }
    Ok(parameters)
}

/// The queues, exchanges and bindings that an import can declare.
struct Declarations {
    queues: Vec<Value>,
    exchanges: Vec<Value>,
    bindings: Vec<Value>,
}

/// Lists the declarations of one virtual host, or else of all.
async fn declarations(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Declarations> {
    let mut queues = topology::queues(admin, only).await?;
    // Exclusive queues and those of shared subscriptions cannot be declared.
    let is_omitted = |queue: &Value| {
        let name = text(queue, "name");
        queue["exclusive"] == true || name.starts_with("$share/") || name.starts_with("$queue/")
    };
    let id = |item: &Value, field| (text(item, "vhost").to_owned(), text(item, field).to_owned());
    let omitted: HashSet<_> =
        queues.iter().filter(|queue| is_omitted(queue)).map(|queue| id(queue, "name")).collect();
    queues.retain(|queue| !is_omitted(queue));

    // The empty name of the default exchange and the prefix `amq.` are reserved.
    let mut exchanges = topology::exchanges(admin, only).await?;
    exchanges
        .retain(|exchange| exchange["name"] != "" && !text(exchange, "name").starts_with("amq."));

    let mut bindings = topology::bindings(admin, only, Ends::default()).await?;
    bindings.retain(|binding| {
        let is_from_default_exchange = binding["source"] == "";
        let is_to_omitted_queue =
            binding["destination_type"] == "queue" && omitted.contains(&id(binding, "destination"));
        !is_from_default_exchange && !is_to_omitted_queue
    });
    Ok(Declarations { queues, exchanges, bindings })
}

/// Adds the users, with their limits and permissions, to a definitions file.
async fn export_users(admin: Admin<'_>, file: &mut Value) -> ApiResult<()> {
    let users: Vec<User> = admin.list(GLOBAL, "users").await?;
    let limits = access::UserLimits::read_all(admin).await?;
    file["users"] = users.iter().map(|user| access::user_view(user, &limits)).collect();

    for (section, is_topic) in [("permissions", false), ("topic_permissions", true)] {
        file[section] =
            users.iter().flat_map(|it| permissions::views(it, is_topic, None)).collect();
    }
    Ok(())
}
