import type { ruleEditor } from "@/i18n/ruleEditor";
import type { RuleKind } from "../ruleActions";

type Templates = Partial<Record<keyof typeof ruleEditor.templates, string>>;

/** The definitions from which a new pipeline or connector starts. */
export const TEMPLATES: Record<RuleKind, Templates> = {
  pipeline: {
    filter: `from = "factory/+/+"
filter = "value.temp > 90"
select = { sensor = "tokens[2]", temp = "value.temp" }
to = "alerts/{subject}"
`,
    window: `from = "factory/+/+"
group_by = "tokens[1]"
window = "1m"
aggregate = { n = "count()", mean = "mean(value.temp)" }
to = "summary/{group}"
`,
    latest: `from = "factory/+/+"
on_change = "value.temp"
to = "latest/{subject}"
retain = true
`,
  },
  connector: {
    webhook: `type = "sink"
from = "alerts/#"
url = "https://hooks.example.com/alerts"
authorization = "Bearer TOKEN"
`,
    chat: `type = "sink"
from = "$SYS/alarms"
start = "new"
url = "https://hooks.slack.com/services/TOKEN"
body = '{"text": "\${value.text}"}'
`,
    postgres: `type = "sink"
from = "factory/+/+"
url = "postgres://db.example.com:5432/factory"
user = "writer"
password = "PASSWORD"
table = "readings"
columns = { time = "timestamp", sensor = "tokens[2]", temp = "value.temp" }
`,
    kafka: `type = "sink"
from = "factory/#"
url = "kafka://kafka.example.com:9092"
to = "readings"
`,
    mqttSink: `type = "sink"
from = "factory/#"
url = "mqtts://broker.example.com:8883"
to = "sites/berlin/{subject}"
`,
    mqttSource: `type = "source"
url = "mqtts://broker.example.com:8883"
from = "commands/#"
to = "remote/{subject}"
`,
  },
};
