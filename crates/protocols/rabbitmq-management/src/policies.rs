//! `/policies` and `/operator-policies`.

use admin_api::Policy;
use broker_api::PolicyKind;
use serde_json::{Value, json};

use crate::admin::{Admin, Target, encode, found, number, required};
use crate::backend::{ApiResult, Response};

fn path(kind: PolicyKind, name: &str) -> String {
    format!(
        "policies/{}/{}",
        if kind == PolicyKind::Operator { "operator" } else { "user" },
        encode(name)
    )
}

fn view(policy: &Policy, vhost: &str) -> Value {
    json!({
        "vhost": vhost, "name": policy.name, "pattern": policy.pattern, "apply-to": policy.apply_to,
        "priority": policy.priority, "definition": policy.definition,
    })
}

pub(crate) async fn list(
    admin: Admin<'_>,
    kind: PolicyKind,
    only: Option<&str>,
) -> ApiResult<Vec<Value>> {
    let mut all = Vec::new();
    for vhost in admin.vhosts(only).await? {
        let policies: Vec<Policy> = admin.list(&vhost, "policies").await?;
        let selected =
            policies.iter().filter(|policy| policy.operator == (kind == PolicyKind::Operator));
        all.extend(selected.map(|policy| view(policy, &vhost)));
    }
    Ok(all)
}

pub(crate) async fn show(target: Target<'_>, kind: PolicyKind) -> ApiResult<Value> {
    let Target { admin, vhost, name } = target;
    Ok(view(&admin.get(vhost, path(kind, name)).await?, vhost))
}

pub(crate) async fn put(target: Target<'_>, kind: PolicyKind, body: &Value) -> ApiResult<Response> {
    let Target { admin, vhost, name } = target;
    let spec = json!({
        "pattern": required(body, "pattern")?,
        "apply_to": body["apply-to"].as_str().unwrap_or("all"),
        "priority": number(body, "priority")?.unwrap_or(0),
        "definition": body["definition"],
    });
    let is_new = found(show(target, kind).await)?.is_none();
    admin.put(vhost, path(kind, name), spec).await.map(|()| Response::stored(is_new))
}

pub(crate) async fn delete(target: Target<'_>, kind: PolicyKind) -> ApiResult<()> {
    let Target { admin, vhost, name } = target;
    admin.delete(vhost, path(kind, name)).await
}
