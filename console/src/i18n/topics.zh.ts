import type { topicsEn } from "./topics.en";

/** The Simplified Chinese texts about the receivers of a subject, its storage, and the deletion of retained messages. */
export const topicsZh: typeof topicsEn = {
  receivers: {
    kind: "类型",
    note: "说明",
    kinds: {
      subscription: "订阅",
      reader: "流读取者",
      consumer: "消费者",
      stream: "流",
      view: "视图",
      republish: "重新发布规则",
      pipeline: "数据管道",
      connector: "连接器",
    },
    internal: "HTTP 客户端或服务",
    offline: "离线",
    noConsumer: "没有消费者",
    notRunning: "未运行",
    conditional: "仅当消息头与绑定匹配时接收。",
    onlyPersistent: "仅持久消息。",
    group: (group) => `每条消息由组 ${group} 的一个成员接收。`,
    stream: (stream) => `来自流 ${stream}。`,
    user: (user) => `用户 ${user}。`,
    nobody: "你可见的客户端、队列和规则都不接收此主题。请检查订阅者的过滤器和权限。",
    truncated: "部分接收者未列出：某一类型超过 500 个，或有分片不可用。",
    hidden: (areas) => `你无权查看以下范围，因此未列出其中的接收者：${areas}。`,
  },
  liveOnly: {
    title: "实时消息不会被存储。",
    hint: "MQTT QoS 0 和 NATS 核心消息不会在此留下历史。如需存储，请为此主题创建流，或使用 QoS 1 发布。",
    store: "存储此主题",
  },
  retainedDeletion: {
    title: "按过滤器删除",
    filterHint: "例如 factory/line1/# 或 sensors/+/state。",
    preview: "预览",
    none: "没有保留消息与此过滤器匹配。",
    matches: (count) => `匹配的保留消息：${count} 条。`,
    consequence: "新的订阅者将不再收到它们。现有订阅者不会收到通知，已存储的记录保持不变。",
    first: (count) => `表中显示前 ${count} 条。`,
    submit: (count) => `删除 ${count} 条`,
    done: (count) => `已删除 ${count} 条保留消息`,
  },
};
