/** The English texts of the forms that create, test and change pipelines and connectors. */
export const rulesEn = {
  rules: {
    create: { pipeline: "Create pipeline", connector: "Create connector" },
    template: "Start from",
    templates: {
      filter: "Filter and reshape",
      window: "Aggregate per minute",
      latest: "Retain the latest value",
      webhook: "To a webhook",
      chat: "Alarms to a chat",
      postgres: "To PostgreSQL",
      kafka: "To Kafka",
      mqttSink: "To MQTT",
      mqttSource: "From MQTT",
    },
    definition: "Definition",
    hints: {
      pipeline: "The keys of a [[pipeline]] table. The pipeline runs with your permissions.",
      connector:
        "The keys of a [[connector]] table. The connector runs with your permissions, and its host must be in " +
        "security.allowed_hosts. *** keeps a stored secret.",
    },
    test: "Test on recent messages",
    creator: (user: string) => `by ${user}`,
    fromFile: "configuration file",
    connects: "The definition is valid, and the server can connect.",
    summary: (samples: number, results: number, filtered: number) =>
      `Recent messages: ${samples}. Results: ${results}. Filtered out: ${filtered}.`,
    noSamples: "The definition is valid, but no stored message matches its input.",
    subject: "Subject",
    payload: "Payload",
    pauseConsequence: "It stops until it is resumed. Its input keeps messages only within its limits.",
    resumeConsequence: "It continues at its stored position.",
    deleteConsequence: "Its definition and its position are deleted. The messages that it has written remain.",
  },
};
