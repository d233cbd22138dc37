import type { bucketRoutesEn } from "./bucketRoutes.en";

export const bucketRoutesZh: typeof bucketRoutesEn = {
  title: "存储桶",
  share: (percent) => `${percent} % 已写入存储桶`,
  none: "自 Leader 启动以来尚无写入。",
  route: "路径",
  advice: "建议",
  routes: {
    staged: { name: "已写入存储桶", advice: "" },
    quiet: { name: "已复制：流量很小", advice: "无需更改：在此速率下，复制的成本更低。" },
    small_batch: { name: "已复制：批次过小", advice: "请让生产者发送至少 1 KiB 的批次。" },
    conflict: { name: "已复制：其他写入无法等待", advice: "请勿在队列和事务中将这些消息与其他流或其他数据分片混用。" },
    slow_store: { name: "已复制：对象存储过慢", advice: "请检查对象存储，它曾出错或响应过慢。" },
    backlog: { name: "已复制：暂存对象过多", advice: "请提高 tier.disk_cache_bytes，并检查告警 object_tier。" },
    memory: { name: "已复制：内存不足", advice: "请提高 storage.max_pending_bytes，或增加数据分片。" },
  },
};
