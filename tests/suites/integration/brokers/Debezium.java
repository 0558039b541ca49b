// Runs a Debezium connector in the embedded engine, and converts its records as a Kafka Connect worker would.
//
// Usage: java Debezium.java PROPERTIES_FILE
// Prints each record as a line of JSON, and confirms it after reading a line. The test sends the records to Kafka,
// because the Java client cannot connect to librdkafka's mock cluster.

import com.fasterxml.jackson.databind.ObjectMapper;
import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;
import java.util.Scanner;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.storage.Converter;
import org.apache.kafka.connect.storage.HeaderConverter;

class Debezium {
    public static void main(String[] arguments) throws Exception {
        var settings = new Properties();
        settings.load(Files.newBufferedReader(Path.of(arguments[0])));
        var keys = (Converter) create(settings, "key.converter");
        var values = (Converter) create(settings, "value.converter");
        var headers = (HeaderConverter) create(settings, "header.converter");
        var json = new ObjectMapper();
        var confirmations = new Scanner(System.in);

        DebeziumEngine.create(Connect.class).using(settings).notifying((events, committer) -> {
            for (var event : events) {
                SourceRecord source = event.value();
                var topic = source.topic();
                var converted = new HashMap<String, String>();
                for (var header : source.headers()) {
                    var bytes = headers.fromConnectHeader(topic, header.key(), header.schema(), header.value());
                    converted.put(header.key(), new String(bytes));
                }
                var key = new String(keys.fromConnectData(topic, source.keySchema(), source.key()));
                var value = new String(values.fromConnectData(topic, source.valueSchema(), source.value()));
                var record = Map.of("topic", topic, "key", key, "value", value, "headers", converted);
                System.out.println(json.valueToTree(record).toString());
                confirmations.nextLine();
                committer.markProcessed(event);
            }
            committer.markBatchFinished();
        }).using((success, message, error) -> {
            System.err.println(message);
            System.exit(1);
        }).build().run();
    }

    private static Object create(Properties settings, String name) throws Exception {
        return Class.forName(settings.getProperty(name)).getConstructor().newInstance();
    }
}
