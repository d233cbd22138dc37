//! The metrics of the agent registry, tasks and workflow runs.

use std::fmt;

use mq9::Mq9;
use mq9::agents::AgentStats;

use super::encoder::MetricsEncoder;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, service: &Mq9) -> fmt::Result {
    let (metrics, tenants) = service.agent_metrics();
    let sum = |read: fn(&AgentStats) -> u64| tenants.iter().map(read).sum::<u64>();
    out.gauge("agents_registered", "Registered agents.", sum(|stats| stats.agents))?;
    out.gauge("agents_online", "Agents with a recent heartbeat.", sum(|stats| stats.online))?;
    out.gauge("agent_tasks", "Tasks that are queued or in progress.", sum(|stats| stats.tasks))?;
    out.gauge("agent_runs", "Unfinished runs of workflows.", sum(|stats| stats.runs))?;

    for (name, help, outcomes) in [
        ("agent_tasks_finished_total", "Finished tasks by state.", &metrics.tasks),
        ("agent_runs_finished_total", "Finished runs of workflows by state.", &metrics.runs),
    ] {
        let mut family = out.counters(name, help)?;
        for (state, count) in outcomes.counts() {
            family.sample(&[("state", state)], count)?;
        }
    }

    let help = "A2A push notifications that were delivered, or that were given up.";
    let mut family = out.counters("agent_push_notifications_total", help)?;
    family.sample(&[("result", "delivered")], metrics.notifications_delivered.get())?;
    family.sample(&[("result", "failed")], metrics.notifications_failed.get())?;

    let help = "Tasks for a capability that moved from an offline agent to another one.";
    out.counter("agent_tasks_moved_total", help, metrics.tasks_moved.get())?;
    let help = "Deliveries of tasks whose worker disconnected or let its lease end.";
    out.counter("agent_lost_deliveries_total", help, metrics.deliveries_lost.get())?;
    let help = "Invocations that an idempotency key matched with an earlier task.";
    out.counter("agent_duplicate_invocations_total", help, metrics.duplicates.get())?;
    let help = "Partial results that newer ones displaced from the buffer of a task.";
    out.counter("agent_partials_dropped_total", help, metrics.partials_dropped.get())?;
    let help = "Semantic searches for agents that used full text instead.";
    out.counter("agent_search_fallbacks_total", help, metrics.search_fallbacks.get())
}
