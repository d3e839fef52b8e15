// A terminal chat with one person. Arguments: SERVER YOUR_NUMBER THEIR_NUMBER

import java.io.File
import java.security.SecureRandom
import kotlinx.coroutines.*
import roost.*

/** A real app keeps this key in the platform's key store instead. */
fun storageKey(file: File): ByteArray {
    if (!file.exists()) file.writeBytes(ByteArray(32).also(SecureRandom()::nextBytes))
    return file.readBytes()
}

suspend fun readInput(): String? = withContext(Dispatchers.IO) { readlnOrNull() }

suspend fun signUp(roost: Roost, phone: String): Account {
    val request = roost.requestPin(phone)
    println("Enter the PIN")
    while (true) {
        try {
            return roost.signUp(request, readInput() ?: error("no PIN"), "kotlin")
        } catch (error: RoostException.Server) {
            if (error.code != "WRONG_PIN") throw error
            println("Wrong PIN; try again")
        }
    }
}

fun main(args: Array<String>) = runBlocking {
    val (server, phone, chat) = args
    val key = storageKey(File("$phone.key"))
    val options = Options("$phone.db", listOf(server), key, caFile = exportTrustStore(File(".")))
    Roost.open(options).use { roost ->
        val account = roost.account() ?: signUp(roost, phone)
        println("Signed in as ${account.user}")
        val screen = launch {
            val shown = mutableMapOf<Long, String>()
            roost.observe { getMessages(chat, 50u) }.collect { messages ->
                for (message in messages) {
                    val line = "${message.author}: ${message.text} ${message.status ?: ""}"
                    if (shown.put(message.localId, line) != line) println(line)
                }
            }
        }
        while (true) roost.send(chat, readInput() ?: break)
        screen.cancelAndJoin()
    }
}
