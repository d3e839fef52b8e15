package roost

import java.io.File
import java.nio.file.Files
import java.nio.file.StandardCopyOption
import java.security.KeyStore
import java.util.Base64
import javax.net.ssl.TrustManagerFactory
import javax.net.ssl.X509TrustManager

/**
 * Writes the certificate authorities that this app trusts to a file in [directory], and returns its
 * path for [Options.caFile]. On Android, native code cannot read the trust store itself.
 */
fun exportTrustStore(directory: File): String {
    val factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm())
    factory.init(null as KeyStore?)
    val issuers = factory.trustManagers.filterIsInstance<X509TrustManager>().first().acceptedIssuers
    val pem = issuers.joinToString("") {
        val text = Base64.getMimeEncoder().encodeToString(it.encoded)
        "-----BEGIN CERTIFICATE-----\n$text\n-----END CERTIFICATE-----\n"
    }
    // Another process may be reading the file.
    val temporary = File.createTempFile("roost-ca", null, directory).apply { writeText(pem) }
    val file = File(directory, "roost-ca.pem")
    Files.move(temporary.toPath(), file.toPath(), StandardCopyOption.ATOMIC_MOVE)
    return file.path
}
