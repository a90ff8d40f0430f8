package hulse.function;

import io.prometheus.client.CollectorRegistry;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.apache.pulsar.functions.instance.JavaInstanceRunnable;
import org.apache.pulsar.functions.proto.Function.FunctionDetails.ComponentType;
import org.apache.pulsar.functions.proto.InstanceCommunication.FunctionStatus;
import org.apache.pulsar.functions.proto.InstanceCommunication.FunctionStatus.ExceptionInformation;

/** Sends the counters of Pulsar's runtime to the worker. */
final class Reporter {
    private static final int MAX_METRICS = 1000;
    private static final int MAX_METRIC_NAME_CHARS = 200;
    private static final String LATENCY = "pulsar_function_process_latency_ms";
    private static final List<String> QUANTILES = List.of("0.5", "0.9", "0.99", "0.999");
    private static final List<String> CONNECTOR_EXCEPTIONS =
            List.of("pulsar_source_source_exceptions_total", "pulsar_sink_sink_exceptions_total");

    private final JavaInstanceRunnable instance;
    private final CollectorRegistry registry;
    private final ComponentType kind;
    private FunctionStatus reported = FunctionStatus.getDefaultInstance();

    Reporter(JavaInstanceRunnable instance, CollectorRegistry registry, ComponentType kind) {
        this.instance = instance;
        this.registry = registry;
        this.kind = kind;
    }

    synchronized void report() {
        FunctionStatus status = instance.getFunctionStatus().build();
        // An instance that has closed reports zeros.
        if (status.equals(reported) || status.getNumReceived() < reported.getNumReceived()) {
            return;
        }
        long userExceptions = status.getNumUserExceptions();
        Map<String, Number> latency = new HashMap<>();
        List<Double> quantiles = new ArrayList<>();
        Map<String, Map<String, Number>> metrics = new HashMap<>();
        for (var family : Collections.list(registry.metricFamilySamples())) {
            for (var sample : family.samples) {
                if (CONNECTOR_EXCEPTIONS.contains(sample.name)) {
                    userExceptions += (long) sample.value;
                }
                if (sample.name.equals(LATENCY) && Double.isFinite(sample.value) && quantiles.size() < QUANTILES.size()
                        && sample.labelValues.get(sample.labelValues.size() - 1).equals(QUANTILES.get(quantiles.size()))) {
                    quantiles.add(sample.value);
                }
                String part = sample.name.substring(sample.name.lastIndexOf('_') + 1);
                if (!(part.equals("count") || part.equals("sum")) || !Double.isFinite(sample.value)) {
                    continue;
                }
                Number value = part.equals("count") ? (Number) (long) sample.value : (Number) sample.value;
                int label = sample.labelNames.indexOf("metric");
                if (family.name.equals(LATENCY)) {
                    latency.put(part, value);
                } else if (label >= 0 && sample.labelValues.get(label).length() <= MAX_METRIC_NAME_CHARS) {
                    String name = sample.labelValues.get(label);
                    if (metrics.size() < MAX_METRICS || metrics.containsKey(name)) {
                        metrics.computeIfAbsent(name, unused -> new HashMap<>()).put(part, value);
                    }
                }
            }
        }
        Map<String, Object> stats = new HashMap<>(Map.of(
                "type", "stats",
                "received", status.getNumReceived(),
                "processed", status.getNumSuccessfullyProcessed(),
                "userExceptions", userExceptions,
                "systemExceptions", status.getNumSystemExceptions(),
                "latencyMs", latency,
                "lastInvocationMs", status.getLastInvocationTime(),
                "userMetrics", metrics,
                "newUserExceptions", since(userExceptions(status), userExceptions(reported)),
                "newSystemExceptions",
                since(status.getLatestSystemExceptionsList(), reported.getLatestSystemExceptionsList())));
        if (quantiles.size() == QUANTILES.size()) {
            stats.put("latencyQuantilesMs", quantiles);
        }
        Control.send(stats);
        reported = status;
    }

    /** The exceptions of a connector are reported as the user's. */
    private List<ExceptionInformation> userExceptions(FunctionStatus status) {
        return switch (kind) {
            case SOURCE -> status.getLatestSourceExceptionsList();
            case SINK -> Stream.concat(status.getLatestUserExceptionsList().stream(), status.getLatestSinkExceptionsList().stream())
                    .toList();
            default -> status.getLatestUserExceptionsList();
        };
    }

    private static List<?> since(List<ExceptionInformation> latest, List<ExceptionInformation> known) {
        return latest.stream()
                .filter(one -> !known.contains(one))
                .map(one -> Map.of("text", Control.shortened(one.getExceptionString()), "timeMs", one.getMsSinceEpoch()))
                .toList();
    }
}
