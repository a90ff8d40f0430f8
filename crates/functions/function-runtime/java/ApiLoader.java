package hulse.function;

import java.net.URL;
import java.util.regex.Pattern;

/**
 * The parent of the function's class loader. It shows the same libraries as Pulsar's java-instance.jar, so that a
 * function can bring its own versions of all others.
 */
final class ApiLoader extends ClassLoader {
    private static final Pattern SHARED = Pattern.compile("[/-](pulsar-(io-core|functions-api|client-api|client-admin-api)"
            + "|avro|jackson-(core|annotations|databind)|protobuf-java(-util)?|gson|slf4j-api|log4j-(api|core|slf4j2-impl)"
            + "|commons-(compress|lang3|io|codec))-\\d[^/]*\\.jar!");

    private final ClassLoader runtime = ApiLoader.class.getClassLoader();

    ApiLoader() {
        super(ClassLoader.getPlatformClassLoader());
    }

    @Override
    protected Class<?> findClass(String name) throws ClassNotFoundException {
        if (findResource(name.replace('.', '/') + ".class") == null) {
            throw new ClassNotFoundException(name);
        }
        return runtime.loadClass(name);
    }

    @Override
    protected URL findResource(String name) {
        URL found = runtime.getResource(name);
        return found != null && SHARED.matcher(found.getPath()).find() ? found : null;
    }
}
