//! The notifications about the questions and the end of a task.

use std::sync::{Arc, Mutex};

use admin_api::AgentTask;
use futures_util::future::BoxFuture;
use mq9::ErrorKind;
use mq9::agents::{Notifier, NotifyError, Webhook};
use testkit::Change;

use crate::harness::*;

/// Records the attempts. The settings of a webhook are a text that selects the result.
#[derive(Debug, Default)]
struct Receiver(Mutex<Vec<String>>);

impl Receiver {
    /// Takes the id of the webhook and the state of the task for each attempt since the last call.
    fn take(&self) -> String {
        std::mem::take(&mut *self.0.lock().unwrap()).join(", ")
    }
}

impl Notifier for Receiver {
    fn check(&self, webhook: &Webhook) -> Result<(), String> {
        if webhook.settings.get() == r#""invalid""# { Err("invalid".into()) } else { Ok(()) }
    }

    fn notify<'a>(
        &'a self,
        webhook: &'a Webhook,
        task: &'a AgentTask,
    ) -> BoxFuture<'a, Result<(), NotifyError>> {
        self.0.lock().unwrap().push(format!("{} {:?}", webhook.id, task.state));
        Box::pin(async move {
            match webhook.settings.get().trim_matches('"') {
                "fail" => Err(NotifyError::Failed("503".into())),
                "reject" => Err(NotifyError::Rejected("404".into())),
                "hang" => std::future::pending().await,
                _ => Ok(()),
            }
        })
    }
}

/// Starts a server with one task, and returns its id.
fn start() -> (Node, Arc<Receiver>, String) {
    let receiver = Arc::<Receiver>::default();
    let node = Node::configured(&|it| it.agents.notifier = Some(receiver.clone()));
    node.register("a", "");
    let task = node.submit("a", "");
    (node, receiver, task)
}

fn hook(id: &str, settings: &str) -> Webhook {
    Webhook { id: id.into(), settings: json!(settings).into() }
}

fn put(node: &Node, user: &str, task: &str, webhook: Webhook) -> Result<(), ErrorKind> {
    let agents = node.tenant().agents;
    block_on(agents.webhooks().put(&node.caller(user), task, webhook)).map_err(|error| error.kind)
}

fn list(node: &Node, user: &str, task: &str) -> Result<Vec<Webhook>, ErrorKind> {
    let agents = node.tenant().agents;
    block_on(agents.webhooks().list(&node.caller(user), task)).map_err(|error| error.kind)
}

fn delete(node: &Node, user: &str, task: &str, id: &str) -> Result<(), ErrorKind> {
    let agents = node.tenant().agents;
    block_on(agents.webhooks().delete(&node.caller(user), task, id)).map_err(|error| error.kind)
}

#[test]
fn each_question_and_the_end_are_notified_once_across_crashes() {
    let (mut node, receiver, task) = start();
    put(&node, "root", &task, hook("h", "")).unwrap();
    for _ in 0..2 {
        node.serve("a", QUESTION);
        assert_eq!(receiver.take(), "h InputRequired");
        node = node.crash_and_restart();
        node.answer(&task);
    }

    node.serve("a", OUTPUT);
    assert_eq!(receiver.take(), "h Completed");
    assert_eq!(node.crash_and_restart().settings.agents.metrics.notifications_delivered.get(), 3);
}

#[test]
fn new_or_changed_webhook_is_notified_at_once_when_the_task_has_settled() {
    for (reply, state) in [(QUESTION, "InputRequired"), (ERROR, "Failed")] {
        let (node, receiver, task) = start();
        node.serve("a", reply);
        for webhook in [hook("g", ""), hook("h", ""), hook("h", ""), hook("g", "changed")] {
            put(&node, "root", &task, webhook).unwrap();
        }

        assert_eq!(receiver.take(), format!("g {state}, h {state}, g {state}"));
        assert_eq!(list(&node, "root", &task).unwrap(), [hook("h", ""), hook("g", "changed")]);
    }
}

#[test]
fn only_a_failed_notification_is_repeated_with_ten_attempts_across_a_crash() {
    let (node, receiver, task) = start();
    for result in ["accept", "reject", "fail"] {
        put(&node, "root", &task, hook(result, result)).unwrap();
    }
    node.serve("a", OUTPUT);
    assert_eq!(receiver.take(), "accept Completed, reject Completed, fail Completed");

    let node = node.crash_and_restart();
    assert_eq!(receiver.take(), "fail Completed");
    for delay in [1, 2, 4, 8, 16, 32, 60, 60] {
        assert_after(secs(delay), &|| receiver.take() == "fail Completed");
    }

    jump(secs(60));
    assert_eq!(receiver.take(), "");
    assert_eq!(node.settings.agents.metrics.notifications_failed.get(), 2);
}

#[test]
fn put_checks_the_webhook() {
    let (mut node, _, task) = start();
    put(&node, "root", &task, hook(&filler(256), &filler(8190))).unwrap();
    for webhook in [hook(&filler(257), ""), hook("h", &filler(8191)), hook("h", "invalid")] {
        assert_eq!(put(&node, "root", &task, webhook), Err(ErrorKind::Invalid));
    }

    node.settings.agents.notifier = None;
    let node = node.crash_and_restart();
    assert_eq!(put(&node, "root", &task, hook("h", "")), Err(ErrorKind::Invalid));
}

#[test]
fn task_has_at_most_eight_webhooks() {
    let (node, _, task) = start();
    for number in 0..8 {
        put(&node, "root", &task, hook(&number.to_string(), "")).unwrap();
    }
    assert_eq!(put(&node, "root", &task, hook("8", "")), Err(ErrorKind::Limit));
    assert_eq!(put(&node, "root", &task, hook("7", "changed")), Ok(()));
}

#[test]
fn user_sees_and_changes_only_its_own_webhooks() {
    let (node, receiver, task) = start();
    node.set_grants("bob", &["allow consume agent a"]);
    for user in ["root", "bob"] {
        put(&node, user, &task, hook("h", "")).unwrap();
        assert_eq!(list(&node, user, &task).unwrap(), [hook("h", "")]);
    }

    delete(&node, "bob", &task, "h").unwrap();
    delete(&node, "root", &task, "absent").unwrap();
    assert_eq!(list(&node, "bob", &task).unwrap(), []);
    node.serve("a", OUTPUT);
    assert_eq!(receiver.take(), "h Completed");
}

#[test]
fn webhooks_need_the_permission_to_read_the_task_also_when_they_are_due() {
    let (node, receiver, task) = start();
    node.set_grants("bob", &["allow consume agent a"]);
    put(&node, "bob", &task, hook("h", "")).unwrap();

    node.set_grants("bob", &["allow describe,publish,alter agent a"]);
    assert_eq!(put(&node, "bob", &task, hook("g", "")), Err(ErrorKind::Denied));
    assert_eq!(list(&node, "bob", &task), Err(ErrorKind::Denied));
    assert_eq!(delete(&node, "bob", &task, "h"), Err(ErrorKind::Denied));

    node.serve("a", OUTPUT);
    assert_eq!(receiver.take(), "");
    assert_eq!(node.settings.agents.metrics.notifications_failed.get(), 1);
}

#[test]
fn deleted_caller_is_not_notified() {
    let (node, receiver, _) = start();
    let task = node.user("ada", &["allow publish agent a"]).submit("a", "");
    put(&node, "ada", &task, hook("h", "")).unwrap();

    node.server.change_policy(Change::RemoveUser("ada".into()));
    node.ok(format!("API.TASK.CANCEL.{task}"), "");
    assert_eq!(receiver.take(), "");
}

#[test]
fn slow_receivers_of_one_user_do_not_delay_another_user() {
    let (node, receiver, _) = start();
    node.set_grants("bob", &["allow consume agent a"]);
    for user in ["root"; 5].into_iter().chain(["bob"]) {
        let task = node.submit("a", "");
        node.ok(format!("API.TASK.CANCEL.{task}"), "");
        put(&node, user, &task, hook(user, "hang")).unwrap();
    }
    assert_eq!(receiver.take(), "root Canceled, ".repeat(4) + "bob Canceled");
}

#[test]
fn restart_moves_the_settings_to_the_current_key() {
    let (mut node, _, task) = start();
    put(&node, "root", &task, hook("h", "secret")).unwrap();

    for keys in [&["second", "first"][..], &["second"]] {
        node.settings.agents.cipher = cipher(keys);
        node = node.crash_and_restart();
        assert_eq!(list(&node, "root", &task).unwrap(), [hook("h", "secret")]);
        assert_eq!(node.contents("mq9.agents").records, 3, "the old version is deleted");
    }
}

#[test]
fn webhooks_expire_with_their_task() {
    for restarts in [false, true] {
        let (node, _, task) = start();
        put(&node, "root", &task, hook("h", "")).unwrap();
        node.serve("a", OUTPUT);
        let node = if restarts { node.crash_and_restart() } else { node };
        jump(secs(1));
        assert_eq!(list(&node, "root", &task).unwrap().len(), 1);

        expire_results();
        assert_eq!(node.contents("mq9.agents").records, 1, "only the agent remains");
    }
}

#[test]
fn webhooks_end_with_their_task_when_their_key_is_lost() {
    let (mut node, _, task) = start();
    put(&node, "root", &task, hook("h", "")).unwrap();
    node.settings.agents.cipher = cipher(&["other"]);
    let node = node.crash_and_restart();
    node.serve("a", OUTPUT);
    assert_eq!(list(&node, "root", &task), Err(ErrorKind::Unavailable));

    expire_results();
    jump(secs(60));
    assert_eq!(node.contents("mq9.agents").records, 1, "only the agent remains");
}
