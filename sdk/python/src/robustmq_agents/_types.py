"""The objects of the protocol, with the field names that it has. Payloads are any JSON values."""

from dataclasses import dataclass
from typing import Any, Literal, NotRequired, Required, TypedDict

State = Literal["queued", "working", "input_required", "completed", "failed", "canceled", "timed_out"]


@dataclass(frozen=True)
class Capability:
    """Any agent that has this capability."""

    name: str


@dataclass(frozen=True)
class Tool:
    """The tool with this name."""

    name: str


Target = str | Capability | Tool
"""The receiver of a task. A string is the name of an agent."""


class RunOptions(TypedDict, total=False):
    """The options of a workflow run."""

    timeout: float
    """The time limit in seconds, including all waiting. Without it, a task ends only for a lack of progress."""
    idempotency_key: str
    """A second start with this key returns the first task or run. The default is a random key."""
    traceparent: str
    """The W3C trace context. Inside a handler, the default is that of the handler's task."""


class CallOptions(RunOptions, total=False):
    """The options of a task."""

    instruction: str
    context_id: str
    """The id of a conversation, which is passed to the agent."""
    metadata: dict[str, Any]
    extend_on_progress: bool
    """Whether `timeout` counts only the time without a partial result or a step, and not the wait for a worker."""
    input_timeout: float
    """The time in seconds for which a question waits for its answer."""


class _CommonRegistration(TypedDict, total=False):
    description: str
    mailbox: str
    max_concurrency: int
    """The limit for all workers together."""
    max_deliveries: int
    """A task fails when it has lost this many workers. The default is 5."""
    timeout_ms: int
    """The time without progress after which a task ends, unless it has its own limit. The default is 60,000."""
    input_schema: dict[str, Any]
    """The JSON Schema of the input. The default follows from the hints of the handler."""


class Registration(_CommonRegistration, total=False):
    """The description of an agent."""

    capabilities: list[str]
    model: str
    metadata: dict[str, Any]
    agent_card: dict[str, Any]
    heartbeat_timeout_ms: int


class ToolRegistration(_CommonRegistration, total=False):
    """The description of a tool."""


class Agent(TypedDict):
    """A registered agent."""

    name: str
    description: str
    capabilities: list[str]
    status: Literal["online", "busy", "offline"]
    metadata: NotRequired[Any]
    input_schema: NotRequired[dict[str, Any]]
    score: NotRequired[float]


class Turn(TypedDict):
    """A question of the agent or an answer of the caller."""

    role: Literal["agent", "caller"]
    text: str
    content: Any


class TaskStatus(TypedDict):
    """The state of a task."""

    task_id: str
    state: State
    agent: str | None
    turn: int
    """The number of questions that were answered."""
    lost_deliveries: int
    saved_steps: int
    step_retries: int
    last_step_error: str | None
    question: NotRequired[Any]
    output: NotRequired[Any]
    reason: NotRequired[str | None]


class Condition(TypedDict, total=False):
    """A test of `value`, which is a source such as `step.review.output.approved`. It has one comparison."""

    value: Required[str]
    equals: str | float | bool
    not_equals: str | float | bool
    one_of: list[str | float | bool]
    greater_than: float
    less_than: float
    exists: bool


class Step(TypedDict, total=False):
    """A step of a workflow. It has one of `agent`, `capability`, `tool` and `ask`."""

    name: str
    agent: str
    capability: str
    tool: str
    ask: str
    task: str
    """The instruction for the agent."""
    after: list[str]
    when: list[Condition]
    input_from: str | dict[str, str]
    timeout_ms: int
    retries: int
    retry_delay_ms: int


class StepStatus(TypedDict):
    """The state of a step of a run."""

    name: str
    state: State | Literal["skipped"]
    attempts: int
    question: NotRequired[Any]
    turn: NotRequired[int | None]
    task_id: NotRequired[str | None]
    last_error: NotRequired[str | None]


class RunStatus(TypedDict):
    """The state of a workflow run."""

    run_id: str
    workflow: str
    state: State
    steps: list[StepStatus]
    output: NotRequired[Any]
    reason: NotRequired[str | None]
