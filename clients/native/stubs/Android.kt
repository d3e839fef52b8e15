// The signatures that the Android snippet in docs/build/native-sdk.md uses, so that it can be
// type-checked without the Android SDK.

import java.io.File
import kotlinx.coroutines.CoroutineScope

// The app's own code.
fun loadStorageKey(): ByteArray = TODO()
fun App.enqueueSyncWork(): Unit = TODO()
object R { object drawable { const val chat = 0 } }

// android.*
open class Context {
    val applicationContext: Context get() = TODO()
    val noBackupFilesDir: File get() = TODO()
    fun <T> getSystemService(serviceClass: Class<T>): T = TODO()
}
open class Application : Context() { open fun onCreate() {} }
abstract class BroadcastReceiver { abstract fun onReceive(context: Context, intent: Intent) }
class Intent(context: Context, target: Class<*>) {
    val action: String? get() = TODO()
    fun setAction(action: String) = this
}
class PendingIntent {
    companion object {
        const val FLAG_IMMUTABLE = 0
        fun getBroadcast(context: Context, code: Int, intent: Intent, flags: Int) = PendingIntent()
    }
}
class Network
class ConnectivityManager {
    open class NetworkCallback { open fun onAvailable(network: Network) {} }
    fun registerDefaultNetworkCallback(callback: NetworkCallback) {}
}
class Notification {
    class InboxStyle { fun addLine(line: CharSequence) = this }
    class Builder(context: Context, channelId: String) {
        fun setSmallIcon(icon: Int) = this
        fun setContentTitle(title: CharSequence) = this
        fun setStyle(style: InboxStyle) = this
        fun setNumber(number: Int) = this
        fun setDeleteIntent(intent: PendingIntent) = this
        fun setOnlyAlertOnce(onlyAlertOnce: Boolean) = this
        fun build() = Notification()
    }
}
class StatusBarNotification(val tag: String?)
class NotificationManager(val activeNotifications: Array<StatusBarNotification>) {
    fun notify(tag: String?, id: Int, notification: Notification) {}
    fun cancel(tag: String?, id: Int) {}
}

// androidx.lifecycle.*
class Lifecycle { enum class State { STARTED } }
class ProcessLifecycleOwner(val lifecycle: Lifecycle) {
    companion object { fun get(): ProcessLifecycleOwner = TODO() }
}
suspend fun Lifecycle.repeatOnLifecycle(
    state: Lifecycle.State,
    block: suspend CoroutineScope.() -> Unit,
) {}

// androidx.work.*
class WorkerParameters
abstract class CoroutineWorker(val applicationContext: Context, parameters: WorkerParameters) {
    class Result {
        companion object {
            fun success() = Result()
            fun retry() = Result()
        }
    }
    abstract suspend fun doWork(): Result
}

// com.google.firebase.messaging.*
class RemoteMessage
open class FirebaseMessagingService : Context() {
    val application: Application get() = TODO()
    open fun onMessageReceived(message: RemoteMessage) {}
}
