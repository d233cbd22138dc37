import org.apache.spark.sql.SparkSession;

/**
 * A Spark Structured Streaming job that copies the values of the topics site.* to text files. Its Kafka source has the
 * default settings. The arguments are the bootstrap servers and a directory for the output and the checkpoints.
 */
public class CopyReadings {
    public static void main(String[] args) throws Exception {
        var spark = SparkSession.builder().master("local[2]").config("spark.ui.enabled", false).getOrCreate();
        spark.sparkContext().setLogLevel("WARN");
        spark.readStream()
                .format("kafka")
                .option("kafka.bootstrap.servers", args[0])
                .option("subscribePattern", "site\\..*")
                .load()
                .selectExpr("CAST(value AS STRING)")
                .writeStream()
                .format("text")
                .option("checkpointLocation", args[1] + "/checkpoints")
                .start(args[1] + "/output")
                .awaitTermination();
    }
}
