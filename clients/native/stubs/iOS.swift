// The signatures that the iOS snippet in docs/build/native-sdk.md uses, so that it can be type-checked
// without Apple's SDKs.

import Foundation

// The app's own code.
func loadStorageKey() -> Data { fatalError() }
let storePath = ""
func postLocalNotifications<T>(_ notifications: [T]) {}

// UIKit
struct UIBackgroundTaskIdentifier {}
class UIApplication {
    enum State { case background }
    var applicationState: State { fatalError() }
    func beginBackgroundTask() -> UIBackgroundTaskIdentifier { fatalError() }
    func endBackgroundTask(_ identifier: UIBackgroundTaskIdentifier) {}
}

// UserNotifications
class UNNotificationContent {
    var targetContentIdentifier: String?
    func mutableCopy() -> Any { fatalError() }
}
class UNMutableNotificationContent: UNNotificationContent {
    var title = "", subtitle = "", body = "", threadIdentifier = ""
    var badge: NSNumber?
}
struct UNNotificationRequest { let content: UNNotificationContent }
struct UNNotification { let request: UNNotificationRequest }
class UNUserNotificationCenter {
    class func current() -> UNUserNotificationCenter { fatalError() }
    func deliveredNotifications() async -> [UNNotification] { [] }
}
class UNNotificationServiceExtension {
    func didReceive(
        _ request: UNNotificationRequest,
        withContentHandler contentHandler: @escaping (UNNotificationContent) -> Void
    ) {}
}
