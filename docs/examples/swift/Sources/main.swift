// A terminal chat with one person. Arguments: SERVER YOUR_NUMBER THEIR_NUMBER

import Foundation
import RoostSDK

/// A real app keeps this key in the keychain instead.
func storageKey(_ file: URL) throws -> Data {
    if !FileManager.default.fileExists(atPath: file.path) {
        try Data((0..<32).map { _ in UInt8.random(in: 0...255) }).write(to: file)
    }
    return try Data(contentsOf: file)
}

func signUp(_ roost: Roost, phone: String) async throws {
    let request = try await roost.requestPin(phone: phone)
    print("Enter the PIN")
    while let pin = readLine() {
        do {
            _ = try await roost.signUp(request: request, pin: pin, deviceName: "swift")
            return
        } catch RoostError.Server(code: "WRONG_PIN", _, _, _) {
            print("Wrong PIN; try again")
        }
    }
    exit(1)
}

func show(_ roost: Roost, chat: String) async throws {
    var shown: [Message] = []
    for try await messages in roost.observe({ try await $0.getMessages(chat: chat, limit: 50) }) {
        for message in messages where !shown.contains(message) {
            print("\(message.author): \(message.text)", message.status.map { "\($0)" } ?? "")
        }
        shown = messages
    }
}

setlinebuf(stdout)
let arguments = CommandLine.arguments
let (server, phone, chat) = (arguments[1], arguments[2], arguments[3])
let key = try storageKey(URL(fileURLWithPath: "\(phone).key"))
let options = Options(path: "\(phone).db", servers: [server], storageKey: key)
let roost = try await Roost.open(options: options)
if try await roost.account() == nil { try await signUp(roost, phone: phone) }
print("Signed in as \(phone)")
let screen = Task.detached { [roost, chat] in try await show(roost, chat: chat) }
while let line = readLine() { _ = try await roost.send(chat: chat, text: line) }
screen.cancel()
try await screen.value
