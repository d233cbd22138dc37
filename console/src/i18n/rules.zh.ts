import type { rulesEn } from "./rules.en";

/** The Simplified Chinese texts of the forms that create, test and change pipelines and connectors. */
export const rulesZh: typeof rulesEn = {
  rules: {
    create: { pipeline: "创建数据管道", connector: "创建连接器" },
    template: "选择模板",
    templates: {
      filter: "过滤并转换",
      window: "按分钟聚合",
      latest: "保留最新值",
      webhook: "写入 Webhook",
      chat: "发送告警到聊天工具",
      postgres: "写入 PostgreSQL",
      kafka: "写入 Kafka",
      mqttSink: "写入 MQTT",
      mqttSource: "读取 MQTT",
    },
    definition: "定义",
    hints: {
      pipeline: "填写 [[pipeline]] 表的键。数据管道以您的权限运行。",
      connector:
        "填写 [[connector]] 表的键。连接器以您的权限运行，其主机必须列在 security.allowed_hosts 中。*** 表示沿用已存储的密钥。",
    },
    test: "用最近的消息测试",
    creator: (user) => `创建者 ${user}`,
    fromFile: "配置文件",
    connects: "定义有效，且服务器可以连接。",
    summary: (samples, results, filtered) => `最近的消息：${samples} 条。结果：${results} 条。已过滤：${filtered} 条。`,
    noSamples: "定义有效，但没有与其输入匹配的已存储消息。",
    subject: "主题",
    payload: "消息内容",
    pauseConsequence: "它将停止，直到被恢复。其输入端仅在自身限额内保留消息。",
    resumeConsequence: "它将从已存储的位置继续。",
    deleteConsequence: "其定义和位置将被删除。它已写入的消息会保留。",
  },
};
