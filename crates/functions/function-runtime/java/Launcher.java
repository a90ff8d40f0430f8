package hulse.function;

import com.google.gson.JsonObject;
import com.google.protobuf.util.JsonFormat;
import java.lang.reflect.InvocationTargetException;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.ClientBuilder;
import org.apache.pulsar.client.api.ConsumerBuilder;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.client.impl.ClientBuilderImpl;
import org.apache.pulsar.functions.instance.AuthenticationConfig;
import org.apache.pulsar.functions.instance.InstanceConfig;
import org.apache.pulsar.functions.instance.InstanceUtils;
import org.apache.pulsar.functions.instance.JavaInstanceRunnable;
import org.apache.pulsar.functions.instance.stats.FunctionCollectorRegistry;
import org.apache.pulsar.functions.proto.Function.FunctionDetails;
import org.apache.pulsar.functions.runtime.JavaInstanceStarter;
import org.apache.pulsar.functions.runtime.thread.ThreadRuntime;
import org.apache.pulsar.functions.utils.functioncache.FunctionCacheManagerImpl;

/**
 * Runs one instance of a function, source or sink on Pulsar's runtime.
 *
 * <p>It replaces Pulsar's JavaInstanceStarter, which takes secrets as arguments, opens two ports without authentication,
 * and hides failures by restarting the instance itself.
 */
public final class Launcher {
    static final Executor BACKGROUND = Executors.newCachedThreadPool();

    private static final long REPORT_INTERVAL_MS = 250;
    private static final long STOP_DEADLINE_MS = 8000;

    private static volatile boolean isStopping;

    private Launcher() {
    }

    public static void main(String[] arguments) {
        try {
            run(Control.open());
        } catch (InvocationTargetException error) {
            Control.fail(error.getCause());
        } catch (Throwable error) {
            Control.fail(error);
        }
    }

    private static void run(JsonObject start) throws Exception {
        if (!start.getAsJsonArray("secretTexts").isEmpty()) {
            Redacting.install(start.getAsJsonArray("secretTexts"));
        }
        var config = new InstanceConfig();
        config.setInstanceId(start.get("instanceId").getAsInt());
        config.setFunctionId(text(start, "functionId"));
        config.setFunctionVersion(text(start, "functionVersion"));
        config.setClusterName(text(start, "cluster"));
        config.setMaxBufferedTuples(1024);
        config.setMaxPendingAsyncRequests(1000);

        var details = FunctionDetails.newBuilder();
        JsonFormat.parser().ignoringUnknownFields().merge(start.get("details").toString(), details);
        // Pulsar's runtime logs the details, so they get only the names of the secrets.
        JsonObject secrets = start.getAsJsonObject("secrets");
        var names = new JsonObject();
        secrets.keySet().forEach(name -> names.addProperty(name, name));
        details.setSecretsMap(names.toString());
        String temporary = System.getProperty("java.io.tmpdir");
        var loaders = new FunctionCacheManagerImpl(new ApiLoader());
        ClassLoader code = ThreadRuntime.loadJars(
                text(start, "package"), config, config.getFunctionId(), details.getName(), temporary, loaders);
        ClassLoader transform = null;
        if (text(start, "transformPackage") != null) {
            config.setTransformFunctionId(config.getFunctionId() + "-transform");
            transform = ThreadRuntime.loadJars(
                    text(start, "transformPackage"), config, config.getTransformFunctionId(), details.getName(), temporary, loaders);
            ConnectorTypes.ofTransform(details, transform);
        } else if (details.getComponentType() == FunctionDetails.ComponentType.SOURCE) {
            ConnectorTypes.ofBatchSource(details, code);
        }
        // The worker reads no class files, so the types of input and output may be missing.
        var inferTypes = JavaInstanceStarter.class.getDeclaredMethod(
                "inferringMissingTypeClassName", FunctionDetails.Builder.class, ClassLoader.class);
        inferTypes.setAccessible(true);
        inferTypes.invoke(new JavaInstanceStarter(), details, code);
        config.setFunctionDetails(details.build());

        ClientBuilder builder = clientBuilder(start.getAsJsonObject("broker"));
        PulsarClient client = client(builder, config.getFunctionDetails());
        var registry = FunctionCollectorRegistry.getDefaultImplementation();
        var instance = new JavaInstanceRunnable(config, builder, client, null, StateProvider.class.getName(), "worker",
                (name, unused) -> text(secrets, name), registry, code, transform);
        supervise(instance, new Reporter(instance, registry, details.getComponentType()));
    }

    private static void supervise(JavaInstanceRunnable instance, Reporter reporter) throws Exception {
        var thread = new Thread(FunctionClient.following(instance), "function");
        thread.start();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            isStopping = true;
            reporter.report();
            thread.interrupt();
            try {
                thread.join(STOP_DEADLINE_MS);
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
            }
        }));
        var isInitialized = JavaInstanceRunnable.class.getDeclaredField("isInitialized");
        isInitialized.setAccessible(true);
        while (thread.isAlive() && !isInitialized.getBoolean(instance)) {
            thread.join(10);
        }
        if (thread.isAlive()) {
            Control.send(Map.of("type", "ready"));
        }
        // Closing may wait for the broker, so the failure is reported without waiting for the thread.
        while (thread.isAlive() && instance.getDeathException() == null) {
            thread.join(REPORT_INTERVAL_MS);
            reporter.report();
        }
        if (!isStopping) {
            Throwable cause = instance.getDeathException();
            thread.join(REPORT_INTERVAL_MS);
            Control.fail(cause != null ? cause : new IllegalStateException("the function's thread has ended"));
        }
    }

    private static ClientBuilder clientBuilder(JsonObject broker) throws PulsarClientException {
        String url = text(broker, "serviceUrl");
        String tokenFile = text(broker, "tokenFile");
        var authentication = AuthenticationConfig.builder()
                .clientAuthenticationPlugin(tokenFile == null
                        ? text(broker, "authPlugin") : "org.apache.pulsar.client.impl.auth.AuthenticationToken")
                .clientAuthenticationParameters(tokenFile == null
                        ? text(broker, "authParameters") : java.nio.file.Path.of(tokenFile).toUri().toString())
                .useTls(url.startsWith("pulsar+ssl"))
                .tlsTrustCertsFilePath(text(broker, "tlsTrustCertsFile"))
                .tlsAllowInsecureConnection(broker.get("tlsAllowInsecure").getAsBoolean())
                .tlsHostnameVerificationEnable(broker.get("tlsVerifyHostname").getAsBoolean())
                .build();
        // Messages that wait to be sent get half of the direct memory, which is half as large as the heap.
        return InstanceUtils.createPulsarClientBuilder(url, authentication, Optional.of(Runtime.getRuntime().maxMemory() / 4));
    }

    private static PulsarClient client(ClientBuilder builder, FunctionDetails details) throws PulsarClientException {
        var settings = ((ClientBuilderImpl) builder).getClientConfigurationData();
        return switch (details.getProcessingGuarantees()) {
            // The sequence ids of a source are its own.
            case EFFECTIVELY_ONCE -> details.getComponentType() == FunctionDetails.ComponentType.SOURCE
                    ? builder.build() : new EffectivelyOnce(settings, details);
            // An acknowledgement that waits for others, or for the rest of its batch, would be lost in a crash.
            case ATMOST_ONCE -> new FunctionClient(settings) {
                @Override
                public <T> ConsumerBuilder<T> newConsumer(Schema<T> schema) {
                    return super.newConsumer(schema)
                            .acknowledgmentGroupTime(0, TimeUnit.MILLISECONDS)
                            .enableBatchIndexAcknowledgment(true);
                }
            };
            default -> details.getComponentType() == FunctionDetails.ComponentType.SOURCE
                    ? builder.build() : new FunctionClient(settings);
        };
    }

    private static String text(JsonObject object, String name) {
        return object.has(name) && !object.get(name).isJsonNull() ? object.get(name).getAsString() : null;
    }
}
